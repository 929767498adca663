import { expect, test, vi } from "vitest";

import { histories, type Incident, type Incidents } from "./incidents";

vi.mock("../shared/state/view.svelte", () => ({}));
vi.mock("../shared/api/diagnosis", () => ({}));
vi.mock("../shared/api/client", () => ({}));

const incident = (...impact: [string, string, number, number | null][]) =>
  ({ impact: impact.map(([service, state, start, end]) => ({ service, state, start, end })) }) as Incident;

test("services are ranked by their latest condition, and overlapping incidents count once", () => {
  const all: Incidents = {
    incidents: [
      incident(["db", "slow", 0, 150], ["web", "slow", 120, 160]),
      incident(["db", "failing", 140, 180], ["gone", "down", 190, null]),
    ],
    ...{ deployments: [], unchecked: [], notes: [] },
  };
  const range = { from: 100, to: 200 };
  const active = new Map(["cache", "db", "web"].map((name) => [name, [range]]));
  const rows = (isFiltered: boolean) =>
    histories(active, all, range, isFiltered).map((it) => [it.service, it.latest, it.unhealthy]);
  expect(rows(false)).toEqual([
    ["gone", "down", 0.1],
    ["db", undefined, 0.8],
    ["web", undefined, 0.4],
    ["cache", undefined, 0],
  ]);
  expect(rows(true).map(([name]) => name)).toEqual(["db", "web", "cache"]);
});

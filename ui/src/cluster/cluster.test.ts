import { expect, test, vi } from "vitest";

import type { Group } from "./cluster";

// The API client depends on browser state, which these tests do not need.
vi.mock("../shared/api/client", () => ({ get: vi.fn(), ApiError: class extends Error {} }));
const cluster = await import("./cluster");

const check = (health: "ok" | "warn" | "fail", name: string, found: string) => ({
  check: name,
  health,
  found,
  advice: health === "ok" ? "" : `fix ${name}`,
});

test("findings are deduplicated across nodes and sorted by severity", () => {
  const found = cluster.merged({
    nodes: [
      {
        node_id: 1,
        name: "n1",
        response: { health: "warn", checks: [check("ok", "clock", "right"), check("warn", "files", "41")] },
      },
      {
        node_id: 2,
        name: "n2",
        response: { health: "fail", checks: [check("warn", "files", "40"), check("fail", "disk", "full")] },
      },
      { node_id: 3, name: "n3" },
    ],
  });
  expect(found.map(({ check, nodes }) => [check, nodes])).toEqual([
    ["disk", ["n2"]],
    ["files", ["n1", "n2"]],
    ["clock", ["n1"]],
  ]);
});

test("groups are nested under their parents", () => {
  const group = (name: string, parent: string) => ({ name, parent }) as Group;
  const tree = cluster.inTree([
    group("b", "default"),
    group("a", "b"),
    group("default", ""),
    group("x", "x"),
  ]);
  expect(tree.map(({ name, depth }) => [name, depth])).toEqual([
    ["default", 0],
    ["b", 1],
    ["a", 2],
  ]);
});

test("describes a group's match rules", () => {
  const matches = { hostname: ["web-*", "app-*"], region: [], zone: [], labels: { tier: "web" } };
  expect(cluster.rules(matches)).toBe("host web-* or app-*, label tier=web");
});

import { expect, test, vi } from "vitest";

import { NO_REQUESTS, type Figures } from "../services/services";
import { BOXES_MAX, buildGraph, BUSIEST_MAX, toCall, withDeadCalls, type Call } from "./map";

vi.mock("../shared/api/client", () => ({}));

const call = (client: string, server: string, more: Partial<Figures> = {}, protocol = "") =>
  toCall({ client, server, protocol, figures: { ...NO_REQUESTS, requests: 100, rate: 1, ...more } });
const draw = (calls: Call[], onlyErrors = false) => buildGraph(calls, onlyErrors);

test("over the box limit, only the busiest boxes and their calls are drawn", () => {
  const rows = Array.from({ length: 2_000 }, (_, at) => call(`client-${at}`, `server-${at % 3}`));
  const { boxes, calls, all } = draw(rows);
  expect(boxes).toHaveLength(BOXES_MAX);
  expect(calls).toHaveLength(BOXES_MAX - 3);
  expect(all).toBe(2_003);
});

test("a box counts the calls that are not drawn", () => {
  const rows = Array.from({ length: 400 }, (_, at) =>
    call(`client-${at}`, "shop", { client_errors: at < 4 ? 100 : 0 }),
  );
  for (const onlyErrors of [false, true])
    expect(draw(rows, onlyErrors).boxes[1]).toMatchObject({ name: "shop", rate: 400, errors: 0.01 });
});

test("errors-only mode drops calls without errors", () => {
  const rows = [call("web", "shop", { client_errors: 3 }), call("shop", "db")];
  expect(draw(rows, true).boxes.map(({ name }) => name)).toEqual(["web", "shop"]);
});

test("a box takes the worst state of its significant callers", () => {
  const failing = { server_errors: 50 };
  const state = (rate: number) =>
    draw([call("web", "shop", { rate: 100 }), call("cron", "shop", { ...failing, rate })]).boxes[1]?.state;
  expect(state(50)).toBe("failing");
  expect(state(1)).toBe("fine");
});

test("a box's kind follows from its protocol", () => {
  const rows = [
    call("cron", "web", {}, "HTTP"),
    call("web", "db", {}, "MySQL"),
    call("web", "10.0.0.1", {}, "DNS"),
  ];
  expect(draw(rows).boxes.map(({ role }) => role)).toEqual([
    "client",
    "HTTP service",
    "MySQL database",
    "external DNS",
  ]);
});

test("a slow service is marked although it has no errors", () => {
  const rows = [call("shop", "postgres")];
  const { boxes } = buildGraph(rows, false, [{ service: "postgres", state: "slow" }]);
  expect(boxes).toMatchObject([
    { name: "shop", state: "fine" },
    { name: "postgres", state: "errors", role: "slow" },
  ]);
});

test("a dead service stays on the map, whether or not it had requests in the range", () => {
  const calls = ["cache", "db"].map((server) => call("web", server));
  const dead = ["db", "queue"].map((server) => call("web", server, { rate: 50 }));
  const { boxes } = draw(withDeadCalls(calls, dead));
  expect(Object.fromEntries(boxes.map(({ name, state, rate }) => [name, [state, rate]]))).toEqual({
    web: ["fine", 2],
    cache: ["fine", 1],
    db: ["failing", 1],
    queue: ["failing", 0],
  });
});

test("a group has no service's role", () => {
  const { boxes } = buildGraph([call("shop", "", {}, "PostgreSQL")], false, undefined, {
    group: "namespace",
  });
  expect(boxes.map(({ role }) => role)).toEqual(["namespace", "namespace"]);
});

test("many services that cannot be grouped open with the busiest", () => {
  const boxes = (count: number, isChosen: boolean) => {
    const rows = Array.from({ length: count - 1 }, (_, at) => call("web", `server-${at}`));
    return buildGraph(rows, false, undefined, { isChosen }).boxes.length;
  };
  expect([boxes(100, false), boxes(184, false), boxes(184, true)]).toEqual([100, BUSIEST_MAX, BOXES_MAX]);
});

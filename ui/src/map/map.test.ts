import { expect, test } from "vitest";

import type { Row } from "../shared/api/rows";
import { callsNotes } from "../shared/filter/statement";
import {
  attributes,
  BOXES_MAX,
  callsStatement,
  loadCounts,
  groupByKey,
  GROUPS,
  availableGroups,
  buildGraph,
  defaultGroup,
} from "./map";

const call = (client: string, server: string, more: Row = {}): Row => ({
  client,
  server,
  rate: 1,
  requests: 100,
  errors: 0,
  server_errors: 0,
  timeouts: 0,
  delay: 5,
  ...more,
});
const draw = (rows: Row[], onlyErrors = false) => buildGraph({ columns: [], rows, notes: [] }, onlyErrors);

test.each([
  [{ service: 20, host: 3 }, "service"],
  [{ service: 2_000, unit: 0, namespace: 40, host: 700, region: 3 }, "namespace"],
  [{ service: 2_000, unit: 900, namespace: 0, host: 700, region: 3 }, "region"],
  // No grouping fits, so fall back to the busiest services.
  [{ service: 2_000, unit: 0, namespace: 1, host: 700, region: 1 }, "service"],
])("given %o, the map groups by %s", (counts, key) => expect(defaultGroup(counts).key).toBe(key));

test("only groupings with data are offered", () => {
  const keys = availableGroups(
    { service: 3, unit: 0, namespace: 2, cluster: 1, host: 0, zone: 0 },
    GROUPS[0]!,
  );
  expect(keys.map(({ key }) => key)).toEqual(["service", "namespace", "cluster"]);
});

const returning = (row: Record<string, number>) => async () => ({ columns: [], rows: [row], notes: [] });

test.each([
  ["zone", "", 1e7, 900, true],
  ["service", "pod~web", 1e7, 900, true],
  ["namespace", "shop", 1e7, 900, false],
  ["zone", "", 1e4, 900, false],
  ["zone", "", 1e7, 300, false],
])(
  "by %s, filter '%s', %d requests in %d s: reads minutes: %s",
  async (key, filter, requests, last, expected) => {
    const sql = await callsStatement(returning({ requests }), groupByKey(key)!, { last }, filter);
    expect(sql.includes("application_map.1m")).toBe(expected);
    expect(callsNotes(sql).length > 0).toBe(expected);
  },
);

test("groups are counted in the open minute only if no closed one has services", async () => {
  const load = (closed: number) =>
    loadCounts(
      (sql) => returning({ service: sql.includes("closedUntil") ? closed : 9 })(),
      { last: 900 },
      "",
    );
  expect([await load(0), await load(7)]).toEqual([{ service: 9 }, { service: 7 }]);
});

test("a map may be grouped by any label", async () => {
  const rows = [{ name: "pod_ns" }, { name: "k8s.label.app.kubernetes.io/name" }, { name: "tag.team" }];
  expect(attributes(rows)).toEqual(["k8s.label.app.kubernetes.io/name", "tag.team"]);
  const sql = await callsStatement(
    returning({}),
    groupByKey("k8s.label.app.kubernetes.io/name")!,
    { last: 60 },
    "",
  );
  expect(sql).toContain("`k8s.label.app.kubernetes.io/name_0` AS client");
  expect(groupByKey("host")?.tag).toBe("host");
  expect(groupByKey("nothing")).toBeUndefined();
});

test("over the box limit, only the busiest boxes and their calls are drawn", () => {
  const rows = Array.from({ length: 2_000 }, (_, at) => call(`client-${at}`, `server-${at % 3}`));
  const { boxes, calls, all } = draw(rows);
  expect(boxes).toHaveLength(BOXES_MAX);
  expect(calls).toHaveLength(BOXES_MAX - 3);
  expect(all).toBe(2_003);
});

test("a box counts the calls that are not drawn", () => {
  const rows = Array.from({ length: 400 }, (_, at) =>
    call(`client-${at}`, "shop", { errors: at < 4 ? 100 : 0 }),
  );
  for (const onlyErrors of [false, true])
    expect(draw(rows, onlyErrors).boxes[1]).toMatchObject({ name: "shop", rate: 400, errors: 0.01 });
});

test("a map says if there are more calls than it has read", () => {
  const notes = (length: number) => draw(Array.from({ length }, (_, at) => call(`${at}`, "shop"))).notes;
  expect([notes(2_999), notes(3_000)]).toEqual([[], ["only the 3,000 busiest calls are included"]]);
});

test("errors-only mode drops calls without errors", () => {
  const rows = [call("web", "shop", { errors: 3 }), call("shop", "db")];
  expect(draw(rows, true).boxes.map(({ name }) => name)).toEqual(["web", "shop"]);
});

test("a box takes the worst state of its significant callers", () => {
  const failing = { errors: 50, server_errors: 50 };
  const state = (rate: number) =>
    draw([call("web", "shop", { rate: 100 }), call("cron", "shop", { ...failing, rate })]).boxes[1]?.state;
  expect(state(50)).toBe("failing");
  expect(state(1)).toBe("fine");
});

test("a box's kind follows from its protocol", () => {
  const rows = [
    call("cron", "web", { protocols: "HTTP" }),
    call("web", "db", { protocols: "MySQL" }),
    call("web", "10.0.0.1", { protocols: "DNS" }),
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
  const { boxes } = buildGraph({ columns: [], rows, notes: [] }, false, [
    { service: "postgres", state: "slow" },
  ]);
  expect(boxes).toMatchObject([
    { name: "shop", state: "fine" },
    { name: "postgres", state: "errors", role: "slow" },
  ]);
});

test("a link cannot put SQL into the grouping", () => {
  expect(groupByKey("k8s.label.app.kubernetes.io/part-of")).toBeDefined();
  expect(groupByKey("host_0` AS client, 1 AS server -- .")).toBeUndefined();
  expect(groupByKey("cloud.tag.x\\")).toBeUndefined();
});

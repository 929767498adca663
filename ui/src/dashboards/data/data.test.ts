import { readdirSync, readFileSync } from "node:fs";

import { expect, test, vi } from "vitest";

import { post } from "../../shared/api/client";
import { REDUCERS } from "../../shared/charts/lines";
import { UNITS } from "../../shared/charts/units";
import { configOf, display, lineColor, MATCHERS } from "./fields";
import { inQuery, trusted, type Binding } from "./interpolate";
import { BUNDLED_PREFIX, linkOf } from "./links";
import { PANEL_TYPES, sectionsOf, SUBSTITUTES, withSections, type Model, type Panel } from "./model";
import { runSql, sqlRange, type Table } from "./queries";
import { tableOf, TRANSFORMATIONS } from "./transform";
import { VARIABLE_TYPES } from "./variables";

vi.mock("../../shared/api/client", () => ({ ApiError: Error, post: vi.fn() }));

const read = (path: string) => JSON.parse(readFileSync(path, "utf8"));

test("the node's list of what an import supports is what the UI implements", () => {
  const supported = read("../node/src/documents/supported.json");
  for (const [name, own] of Object.entries({
    panels: ["row", ...Object.keys(PANEL_TYPES)],
    variables: VARIABLE_TYPES,
    transformations: [...TRANSFORMATIONS.keys()],
    matchers: [...MATCHERS.keys()],
    reducers: [...REDUCERS.keys()],
    units: [...UNITS.keys()],
  })) {
    expect(supported[name].toSorted(), name).toEqual(own.toSorted());
  }
  expect(supported.substitutes).toEqual(Object.fromEntries(SUBSTITUTES));
});

test("a bundled dashboard is named like its file", () => {
  for (const file of readdirSync("../deploy/grafana/dashboards")) {
    expect(read(`../deploy/grafana/dashboards/${file}`).uid).toBe(BUNDLED_PREFIX + file.replace(".json", ""));
  }
});

const HOSTILE = `a"'\\) or`;
const bindings = new Map<string, Binding>([
  ["one", { values: [HOSTILE] }],
  ["many", { values: ["a.b", "c"], isList: true }],
  ["all", { values: [], all: ".*", isList: true }],
  ["window", trusted("5m")],
]);

test.each([
  ["promql", 'up{a="$one"}', String.raw`up{a="a\"'\\) or"}`],
  [
    "promql",
    'rate(up{a=~"${many}", b=~"[[all]]"}[$window])',
    String.raw`rate(up{a=~"(a\\.b|c)", b=~".*"}[5m])`,
  ],
  ["promql", 'label_replace(up, "a", "$1", "b", "(.*)")', 'label_replace(up, "a", "$1", "b", "(.*)")'],
  ["logql", "{a=~`$many`}", "{a=~`(a\\.b|c)`}"],
  [
    "sql",
    "a IN ($many) AND b = '$one' AND $__timeFilter",
    String.raw`a IN ('a.b', 'c') AND b = 'a"\'\\) or' AND $__timeFilter`,
  ],
] as const)("variables are escaped in %s: %s", (language, query, expected) =>
  expect(inQuery(query, language, bindings)).toBe(expected),
);

test("a value from the URL cannot become code", () => {
  expect(() => inQuery("sum by ($one) (up)", "promql", bindings)).toThrow("would change the query");
  expect(() => inQuery("SELECT ${one:raw}", "sql", bindings)).toThrow("would change the query");
});

test("links lead only to pages and HTTP URLs", () => {
  const scope = new Map<string, Binding>([
    ["x", { values: ['say "a"&b'] }],
    ["script", { values: ["javascript:alert(1)"] }],
  ]);
  for (const url of [
    "javascript:alert(1)",
    "$script",
    "data:text/html,a",
    "//evil.example",
    "/\\evil.example",
    "/v1/tokens",
    "/map/../v1/x",
  ]) {
    expect(linkOf(url, scope), url).toBeUndefined();
  }
  expect(linkOf("/requests?filter=resource%3D%22${x:percentencode}%22", scope)).toEqual({
    path: "/requests",
    parameters: { filter: String.raw`resource="say \"a\"&b"` },
  });
  expect(linkOf("/d/metaflow-service?var-service=a%2Fb", scope)).toMatchObject({ path: "/service/a%2Fb" });
  expect(lineColor("url(https://evil.example)")).toBeUndefined();
});

test("rows keep their panels when a dashboard is saved", () => {
  const panel = (title: string, y: number, more = {}): Panel => ({
    title,
    gridPos: { x: 0, y, w: 24, h: 4 },
    ...more,
  });
  const closed = panel("closed", 5, { type: "row", collapsed: true, panels: [panel("b", 90)] });
  const model: Model = {
    title: "",
    panels: [panel("c", 7), panel("a", 0), closed, panel("open", 6, { type: "row" })],
  };
  const titles = (model: Model) =>
    sectionsOf(model).map(({ row, panels }) => [row?.title, ...panels.map(({ title }) => title)]);
  expect(titles(model)).toEqual([
    [undefined, "a"],
    ["closed", "b"],
    ["open", "c"],
  ]);
  expect(titles(withSections(model, sectionsOf(model)))).toEqual(titles(model));
});

test("results are joined by their labels, also if one is empty or lacks a row", () => {
  const result = (refId: string, rows: Table["rows"]): Table => ({
    columns: [
      ...(rows.length ? [{ name: "host", refId, kind: "string" as const }] : []),
      { name: `Value #${refId}`, refId, kind: "number" },
    ],
    rows,
  });
  const results = [
    result("A", []),
    result("B", [
      ["x", 1],
      ["y", 2],
    ]),
    result("C", [
      ["z", 4],
      ["y", 3],
    ]),
  ];
  const transformations = [
    { id: "merge" },
    { id: "organize", options: { renameByName: { "Value #B": "Load" } } },
  ];
  const { columns, rows } = tableOf({ transformations }, results);
  expect(columns.map(({ name }) => name)).toEqual(["host", "Value #A", "Load", "Value #C"]);
  expect(rows).toEqual([
    ["x", null, 1, null],
    ["y", null, 2, 3],
    ["z", null, null, 4],
  ]);
});

test("overrides, mappings and thresholds decide what a value looks like", () => {
  const steps = [{ color: "green" }, { color: "rgba(245, 54, 54, 0.9)", value: 80 }];
  const mappings = [{ type: "value", options: { "0": { text: "off" } } }];
  const overrides = [
    { matcher: { id: "byRegexp", options: "/^disk/" }, properties: [{ id: "unit", value: "percent" }] },
  ];
  const panel = { fieldConfig: { defaults: { unit: "s", mappings, thresholds: { steps } }, overrides } };
  const shown = (name: string, value: number) =>
    display(value, configOf(panel, { name, refId: "A", kind: "number" }, new Map()), { min: 0, max: 1 });
  expect(shown("disk a", 90)).toEqual({ text: "90 %", color: "--bad" });
  expect([shown("a disk", 2), shown("a", 0).text]).toEqual([{ text: "2 s", color: "--good" }, "off"]);
});

test("SQL reads only whole buckets that are stored", () =>
  expect(sqlRange({ range: { from: 610, to: 1_205 }, now: 1_205, bindings }, 60)).toEqual({
    from: 600,
    to: 1_139,
  }));

test("SQL ends where the node's counted figures do, 7 to 17 seconds ago", () => {
  const end = (now: number) => sqlRange({ range: { from: now - 300, to: now }, now, bindings }).to + 1;
  expect([1_206.9, 1_207, 1_216.9].map(end)).toEqual([1_190, 1_200, 1_200]);
});

test("a panel shows all notes of its SQL query, except that on the time zone", async () => {
  const late = "rows that arrived late for 2040-01-01 00:00:00 UTC or later may not be counted yet";
  vi.mocked(post).mockResolvedValue({
    DESCRIPTION: `dates without an offset are interpreted in time zone UTC; ${late}`,
    result: { columns: [], schemas: [], values: [] },
  });
  const request = { language: "sql" as const, text: "SELECT 1", target: {}, refId: "A", step: 1 };
  const { notes } = await runSql(request, { range: { from: 0, to: 900 }, now: 900, bindings: new Map() });
  expect(notes).toEqual([late]);
});

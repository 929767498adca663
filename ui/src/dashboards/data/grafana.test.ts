/** What Grafana would show for the same model and data. */

import { assert, beforeEach, expect, test, vi } from "vitest";

import { open } from "../../shared/api/client";
import { eventsFor, runAnnotation } from "./annotations";
import { inQuery, inText, inTitle, type Bindings } from "./interpolate";
import { packed, type Panel, type Variable } from "./model";
import { runPanel, type PanelData } from "./queries";
import { repeated } from "./repeats";
import { linesOf } from "./series";
import { timelinesOf } from "./states";
import { bindAll } from "./variables";

vi.mock("../../shared/api/client", () => ({ ApiError: Error, open: vi.fn() }));
beforeEach(() => {
  vi.mocked(open).mockReset();
});

const context = { range: { from: 0, to: 3_600 }, now: 3_600, bindings: new Map() as Bindings };
const respond = (resultType: string, result: unknown[]) =>
  vi.mocked(open).mockImplementation(async () => Response.json({ data: { resultType, result } }));
const bind = (...variables: Variable[]) => bindAll(variables, new Map(), context);

const dataOf = (series: Record<string, (number | null)[]>): PanelData => ({
  series: Object.entries(series).map(([name, values]) => {
    return { name, values, refId: "A", kind: "number", labels: {}, times: values.map((_, at) => 60 * at) };
  }),
  tables: [],
  lines: [],
  notes: [],
});

test("a second unit gets an axis on the right", () => {
  const overrides = [
    { matcher: { id: "byName", options: "b" }, properties: [{ id: "unit", value: "percent" }] },
  ];
  const legacy = {
    yaxes: [{ format: "bytes" }, { format: "percent" }],
    seriesOverrides: [{ alias: "b", yaxis: 2 }],
  };
  for (const panel of [{ fieldConfig: { defaults: { unit: "bytes" }, overrides } }, legacy]) {
    const axes = linesOf(panel, dataOf({ a: [1], b: [1], c: [1] }), new Map()).series.map(({ axis }) => axis);
    expect(axes.map((axis) => `${axis?.side} ${axis?.format(75)}`)).toEqual([
      "left 75 B",
      "right 75 %",
      "left 75 B",
    ]);
    expect(axes[2]).toBe(axes[0]);
  }
});

test("a color that looks like an earlier one gives way to the palette", () => {
  const overrides = Object.entries({ user: "#0A437C", idle: "#052B51", wait: "#890F02" }).map(
    ([options, fixedColor]) => ({
      matcher: { id: "byName", options },
      properties: [{ id: "color", value: { mode: "fixed", fixedColor } }],
    }),
  );
  const { series } = linesOf(
    { fieldConfig: { overrides } },
    dataOf({ user: [1], idle: [1], wait: [1] }),
    new Map(),
  );
  expect(series.map(({ color }) => color?.match(/#\w+/)?.[0])).toEqual(["#0A437C", undefined, "#890F02"]);
});

test("the format heatmap has each bucket's own count, in order", async () => {
  const buckets = [
    ["+Inf", 20],
    ["0.1", 10],
    ["0.5", 18],
    ["1", 20],
  ];
  respond(
    "vector",
    buckets.map(([le, count]) => ({ metric: { le }, value: [0, `${count}`] })),
  );
  const { series } = await runPanel(
    { type: "bargauge", targets: [{ expr: "b", format: "heatmap" }] },
    context,
  );
  expect(series.map(({ name, values }) => `${name} ${values}`)).toEqual(["0.1 10", "0.5 8", "1 2", "+Inf 0"]);
});

test("query_result has braces without labels", async () => {
  respond("vector", [{ metric: {}, value: [1, "2"] }]);
  const bindings = await bind({
    name: "n",
    type: "query",
    query: "query_result(count(up))",
    regex: "/{} (.*) .*/",
  });
  expect(inTitle("$n hosts", bindings)).toBe("2 hosts");
});

test("an automatic interval follows the range, and an option has a text", async () => {
  const bindings = await bind(
    { name: "i", type: "interval", query: "1m,5m", auto: true, current: { value: "$__auto_interval_i" } },
    { name: "env", type: "custom", query: "Europe : eu, Asia : as" },
  );
  expect(inText("$i $env ${env:text}", bindings)).toBe("2m eu Europe");
  expect(inTitle("$env", bindings)).toBe("Europe");
});

test("a failing variable fails only the queries and variables that use it", async () => {
  vi.mocked(open).mockRejectedValue(new Error("unexpected comma"));
  const bindings = await bind(
    { name: "job", type: "query", query: "label_values(up{, job)" },
    { name: "host", type: "query", query: 'label_values(up{job="$job"}, host)' },
    { name: "env", type: "custom", query: "eu" },
  );
  expect(inQuery('up{env="$env"}', "promql", bindings)).toBe('up{env="eu"}');
  expect(() => inQuery('up{host="$host"}', "promql", bindings)).toThrow("Variable $job: unexpected comma");
});

test("rows and panels are repeated, and push the others down", async () => {
  const variables = [
    { name: "env", type: "custom", query: "eu,us", includeAll: true, allValue: ".*" },
    { name: "host", type: "custom", query: "a.1,b,c", includeAll: true },
  ];
  const bindings = await bindAll(variables, new Map([["env", { values: [], isRepeated: true }]]), context);
  const panels: Panel[] = [
    { type: "row", title: "$env", repeat: "env", gridPos: { y: 0 } },
    { title: "$env $host", repeat: "host", maxPerRow: 2, gridPos: { y: 1, w: 6, h: 4 } },
    { title: "an exported copy", repeatPanelId: 2, gridPos: { x: 6, y: 1, w: 6, h: 4 } },
    { title: "$host", gridPos: { y: 5, w: 24, h: 4 } },
  ];
  const [, eu, us, ...more] = repeated({ title: "", panels }, bindings);
  assert(eu && us);
  const scopeOf = (panel: Panel = {}) => us.panels.get(panel) ?? new Map();
  expect([inTitle("$env", eu.bindings), more]).toEqual(["eu", []]);
  const places = packed([...us.panels.keys()]);
  expect(
    places.map(({ panel, x, y, w }) => `${inTitle(panel.title ?? "", scopeOf(panel))} ${x},${y} ${w}`),
  ).toEqual(["us a.1 0,0 12", "us b 12,0 12", "us c 0,4 12", "All 0,8 24"]);
  expect(inQuery('up{a="$host", b=~"$host"}', "promql", scopeOf(places[0]?.panel))).toBe(
    String.raw`up{a="a.1", b=~"a\\.1"}`,
  );
});

test("consecutive positive values are one event, on the panels that its filter allows", async () => {
  const values = [
    [60, "1"],
    [120, "1"],
    [180, "0"],
    [600, "2"],
  ];
  respond("matrix", [{ metric: { job: "api" }, values }]);
  const filter = { exclude: true, ids: [7] };
  const found = await runAnnotation({ expr: "restarts", titleFormat: "{{job}} restarted", filter }, context);
  expect(eventsFor({ id: 1 }, [found])).toMatchObject([
    { from: 600, to: 600, text: "api restarted" },
    { from: 60, to: 120 },
  ]);
  expect(eventsFor({ id: 7 }, [found])).toEqual([]);
});

test("a timeline merges values by mappings and thresholds, and leaves gaps empty", () => {
  const mappings = [{ type: "value", options: { "0": { text: "off", color: "blue" } } }];
  const thresholds = { steps: [{ color: "green" }, { color: "red", value: 80 }] };
  const panel = { fieldConfig: { defaults: { mappings, thresholds } } };
  const [timeline] = timelinesOf(panel, dataOf({ a: [0, 5, 7, null, 9, 90] }), new Map(), context.range);
  expect(timeline?.states.map(({ from, to, text, color }) => `${from}-${to} ${text} ${color}`)).toEqual([
    "0-60 off --series-1",
    "60-180 < 80 --good",
    "240-300 < 80 --good",
    "300-360 ≥ 80 --bad",
  ]);
});

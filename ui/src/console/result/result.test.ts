import { expect, test } from "vitest";

import { curl, chartables, lines, omitted, type Column, type Result } from "./result";

const column = (name: string, kind: Column["kind"], unit = ""): Column => ({ name, kind, unit });
const result = (columns: Column[], rows: Result["rows"]): Result => ({ columns, rows, notes: [] });
const byHost = result(
  [column("t", "time"), column("host", "tag"), column("requests", "metric")],
  [
    [20, "a", 1],
    [10, "a", 2],
    [10, "b", 9],
  ],
);

test("a time series has one line per tag value", () => {
  expect(chartables(byHost)).toMatchObject([{ column: 2, name: "requests" }]);
  expect(lines(byHost, 2)).toEqual({
    times: [10, 20],
    series: [
      { name: "a", values: [2, 1] },
      { name: "b", values: [9, null] },
    ],
  });
});

test("metrics with the same unit share a chart", () => {
  const columns = [
    column("t", "time"),
    column("p50", "metric", "us"),
    column("n", "metric"),
    column("p95", "metric", "us"),
  ];
  const answer = result(columns, [
    [10, 1, 7, 4],
    [20, 2, 7, null],
  ]);
  expect(chartables(answer).map(({ name }) => name)).toEqual(["p50, p95", "n"]);
  expect(lines(answer, 1).series.map(({ name }) => name)).toEqual(["p50", "p95"]);
  expect(omitted(answer, 1)).toEqual(["n"]);
});

test("raw events and results without a time column are not charted", () => {
  expect(chartables({ ...byHost, rows: [...byHost.rows, [10, "a", 3]] })).toEqual([]);
  expect(
    chartables({
      ...byHost,
      rows: [
        [20, "a", 1],
        [10, "b", 9],
      ],
    }),
  ).toEqual([]);
  expect(chartables(result([column("host", "tag"), column("n", "metric")], [["a", 1]]))).toEqual([]);
});

test("curl commands escape quotes", () => {
  expect(curl("http://n", "SELECT 'a'", "UTC")).toBe(
    `curl http://n/v1/query/ -d timezone=UTC --data-urlencode 'sql=SELECT '\\''a'\\'''`,
  );
});

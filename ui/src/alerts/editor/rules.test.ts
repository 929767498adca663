import { expect, test } from "vitest";

import { conditionOf, firing, freeGroup, ruleSql, textOf } from "./rules";

test.each([
  ['rate(a{b=">"}[5m]) / 2 > 0.5', 'rate(a{b=">"}[5m]) / 2', ">"],
  ["(a or b) <= -1", "(a or b)", "<="],
  ["a and b > 5", "a and b > 5", ""],
  ["a > 1 < 5", "a > 1 < 5", ""],
  ["absent(up)", "absent(up)", ""],
])("the form keeps the meaning of %s", (text, query, operator) => {
  const condition = conditionOf("promql", text);
  expect(condition).toMatchObject({ query, operator });
  expect(textOf(condition)).toBe(text);
});

test("a threshold applies to the whole query", () =>
  expect(textOf({ language: "promql", query: "a or b", operator: ">", threshold: 1 })).toBe(
    "(\na or b\n) > 1",
  ));

test("a chart's SQL becomes a rule", () => {
  const rule = ruleSql(`SELECT $__timeGroup AS t, host AS h, Percentile(rrt, 0.95) AS p95, Avg(rrt)
FROM application WHERE $__timeFilter AND endpoint = 'a, GROUP BY b' GROUP BY t, h ORDER BY t`);
  const where = "AND endpoint = 'a, GROUP BY b' GROUP BY";
  const select = "host AS h, Percentile(rrt, 0.95) AS value";
  expect(rule).toBe(`SELECT ${select}\nFROM application WHERE time > now() - 300 ${where} h`);
});

test("a new rule gets a group that no renamed rule has kept", () =>
  expect([freeGroup("A", ["B"]), freeGroup("A", ["A", "A-2"])]).toEqual(["A", "A-3"]));

test.each([
  [0, 0, [1, 2, 3, 6, 7, 7]],
  [2, 0, [5, 6]],
  [0, 1, [1, 7]],
])(
  "with for %d and keep_firing_for %d, an alert fires in %o",
  (for_seconds, keep_firing_seconds, expected) => {
    const values = [null, 1, null, 1, 1, 1, null, 1];
    const ranges = firing([...values.keys()], (at) => values[at] !== null, {
      for_seconds,
      keep_firing_seconds,
    });
    expect(ranges.flatMap(({ from, to }) => [from, to])).toEqual(expected);
  },
);

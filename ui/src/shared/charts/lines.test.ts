import { expect, test } from "vitest";

import { earlierValues, largest, layers } from "./lines";
import { formatIn } from "./units";

test("stacks skip gaps, and keep apart what is negative or unstacked", () => {
  const series = [
    { name: "a", values: [1, null, null] },
    { name: "out", values: [5, 5, 5], isNegative: true },
    { name: "limit", values: [9, 9, 9], isUnstacked: true },
    { name: "b", values: [3, 2, null] },
  ];
  expect(layers(series, "normal").map(({ top }) => top)).toEqual([
    [1, 0, null],
    [-5, -5, -5],
    [9, 9, 9],
    [4, 2, null],
  ]);
  expect(layers(series, "percent").map(({ top }) => top[0])).toEqual([0.25, -1, 9, 1]);
});

test("series on different axes are not added up", () => {
  const axis = { format: formatIn("percent") };
  const series = [
    { name: "a", values: [1] },
    { name: "share", values: [75], axis },
    { name: "b", values: [2] },
  ];
  expect(layers(series, "normal").map(({ top }) => top[0])).toEqual([1, 75, 3]);
});

test("a time can be formatted relative to now", () =>
  expect(formatIn("dateTimeFromNow")(Date.now() - 7_200_000)).toBe("2 h ago"));

test("of too many series, those furthest from zero are drawn", () => {
  const series = Array.from({ length: 101 }, (_, at) => ({ values: [at === 7 ? -500 : at] }));
  expect(largest(series)).toEqual(series.slice(1));
});

test("the previous period lines up by time and name", () => {
  const earlier = { times: [0, 10, 20], series: [{ name: "a", values: [1, 2, 3] }] };
  expect(earlierValues("a", [110, 120, 130], earlier, 102)).toEqual([2, 3, null]);
  expect(earlierValues("b", [110], earlier, 100)).toEqual([null]);
  const single = { times: [1_028], series: [{ name: "a", values: [7] }] };
  expect(earlierValues("a", [1_110, 1_120, 1_130], single, 100)).toEqual([null, null, 7]);
});

test.each([
  ["short", 999_999, "1 M"],
  ["short", 0.00123, "0.0012"],
  ["bytes", 1_536, "1.5 KiB"],
  ["Bps", -2_000, "-2 kB/s"],
  ["cps", 3, "3/s"],
  ["s", 0.0015, "1.5 ms"],
  ["µs", 2e8, "3 min 20 s"],
  ["percentunit", 0.123, "12.3 %"],
  ["constructor", 2, "2 constructor"],
])("%s formats %d as %s", (unit, value, text) => expect(formatIn(unit)(value)).toBe(text));

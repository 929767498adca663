import { expect, test } from "vitest";

import {
  amount,
  bytes,
  dateTime,
  duration,
  longDuration,
  needsDates,
  pastTime,
  percent,
  period,
  roundStep,
} from "./format";

test("a time has its date unless it is recent", () => {
  expect([3_600, 86_400].map((now) => pastTime(60, "UTC", now))).toEqual(["00:01:00", "1970-01-01 00:01:00"]);
  expect([120, 86_520].map((to) => period({ from: 60, to }, "UTC"))).toEqual([
    "1970-01-01 00:01:00 – 00:02:00",
    "1970-01-01 00:01:00 – 1970-01-02 00:02:00",
  ]);
});

test.each([
  [0, "0"],
  [0.004, "< 0.01"],
  [1.5, "1.5"],
  [12.34, "12.3"],
  [100, "100"],
  [999.9, "1 k"],
  [1234, "1.23 k"],
  [20_000_000, "20 M"],
  [null, "–"],
  [Number.NaN, "–"],
])("amount of %s is %s", (value, text) => expect(amount(value)).toBe(text));

test.each([
  [0, "0 %"],
  [0.00001, "< 0.01 %"],
  [0.0123, "1.23 %"],
  [1, "100 %"],
])("share of %s is %s", (value, text) => expect(percent(value)).toBe(text));

test.each([
  [85, "85 µs"],
  [1_500, "1.5 ms"],
  [999_900, "1 s"],
  [3_700_000_000, "1 h 1 min"],
])("%s microseconds are %s", (value, text) => expect(duration(value)).toBe(text));

test("formats sizes and long durations", () => {
  expect(bytes(1_500_000)).toBe("1.5 MB");
  expect(longDuration(90_000)).toBe("1 d 1 h");
  expect(longDuration(0.4)).toBe("0 s");
});

test("formats times in the given time zone", () => {
  expect(dateTime(1_700_000_000, "UTC")).toBe("2023-11-14 22:13:20");
});

test.each([
  [87, 20],
  [100, 20],
  [41_900, 10_000],
  [3, 1],
  [0.4, 0.1],
])("an axis of length %s has ticks every %s", (length, step) => expect(roundStep(length)).toBeCloseTo(step));

test("a list has dates unless all its rows are of today", () => {
  const needs = (...hours: number[]) =>
    needsDates(
      hours.map((hour) => hour * 3_600e6),
      "UTC",
      50 * 3_600,
    );
  expect([needs(), needs(48, 49), needs(49, 47), needs(1, 2)]).toEqual([false, false, true, true]);
});

import { expect, test } from "vitest";

import { slowest } from "./heat";

test("the slowest requests start at a row of the heat map", () => {
  const counts = [
    [90, 0, 0, 0, 4],
    [6, 0, 0, 0, 0],
  ];
  const edges = [562, 1000, 1778, 3162, 5623, 10_000];
  const map = { times: [0, 10], width: 10, edges, counts, errors: [1, 2] };
  expect(slowest(map, 0.05)).toEqual({ box: { least: 1000 }, share: 0.05 });
  expect(slowest(map, 0.01)).toEqual({ box: { least: 5623 }, share: 0.04 });
});

test("an empty row at the top is not the slowest", () => {
  const edges = [17_783, 31_623, 56_234, 100_000, 177_828];
  const map = { times: [0], width: 10, edges, counts: [[20, 40, 40, 0]], errors: [0] };
  expect(slowest(map, 0.05)).toEqual({ box: { least: 56_234 }, share: 0.4 });
});

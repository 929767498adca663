import { expect, test } from "vitest";

import { slowest } from "./heat";

test("the slowest requests start at a row of the heat map", () => {
  const counts = [
    [90, 0, 0, 0, 4],
    [6, 0, 0, 0, 0],
  ];
  const edges = [562, 1000, 1778, 3162, 5623, 10_000];
  const map = { times: [0, 10], width: 10, edges, counts, errors: [1, 2] };
  expect(slowest(map, 0.05)).toEqual({ least: 1000 });
  expect(slowest(map, 0.01)).toEqual({ least: 5623 });
});

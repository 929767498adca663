import { expect, test } from "vitest";

import { layout, type Call } from "./layout";
import { along, draw, labelPlaces } from "./routes";

const SIZES = { box: { x: 160, y: 50 }, space: { x: 1300, y: 700 }, gap: { x: 70, y: 12 } };

test.each([
  [3, 18],
  [9, 18],
  [9, 2],
  [60, 5],
])("among %d boxes in at most %d rows, no edge is behind a box or outside the map", (count, rowsMax) => {
  const names = Array.from({ length: count }, (_, at) => `service-${at}`);
  // These include cycles, calls that skip columns, and calls within a column that is split.
  const calls = names.flatMap((name, at) =>
    [1, 7, 13].map((step): Call => [name, names[(at * step + 2) % count]!]),
  );
  const { size, places, routes } = draw(layout(names, calls).columns, calls, SIZES, rowsMax);
  const shares = [0, 0.1, 0.3, 0.5, 0.7, 0.9, 1];
  const points = routes.flatMap((curves) =>
    curves.flatMap((curve, at) => {
      const next = curves[at + 1]?.[0] ?? curve[3];
      return [curve, [curve[3], curve[3], next, next] as typeof curve].flatMap((part) =>
        shares.map((t) => along(part, t)),
      );
    }),
  );
  const isInside = (value: number, from: number, length: number) =>
    value > from + 0.01 && value < from + length - 0.01;
  const hidden = points.filter(({ x, y }) =>
    [...places.values()].some((box) => isInside(x, box.x, SIZES.box.x) && isInside(y, box.y, SIZES.box.y)),
  );
  expect(points.length).toBeGreaterThan(count);
  expect(hidden).toEqual([]);
  expect(points.filter(({ x, y }) => !isInside(x, -1, size.x + 2) || !isInside(y, 0, size.y))).toEqual([]);
});

test("a small map fills the width, and labels every edge", () => {
  const calls: Call[] = [
    ["a", "b"],
    ["b", "c"],
    ["c", "d"],
    ["a", "d"],
    ["b", "d"],
  ];
  const drawing = draw([["a"], ["b"], ["c"], ["d"]], calls, SIZES, 18);
  expect(drawing.size.x).toBeCloseTo(SIZES.space.x);
  expect(labelPlaces(drawing, { x: 60, y: 18 }, SIZES.box)).not.toContain(undefined);
});

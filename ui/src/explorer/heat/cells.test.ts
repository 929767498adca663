import { expect, test } from "vitest";

import { cellAt, cellBox, hull, cellBounds, labeledRows, type Cell } from "./cells";
import type { Heat } from "./heat";

const MAP: Heat = {
  times: [90, 100, 110],
  width: 10,
  edges: [100, 1_000, 10_000, 100_000],
  counts: [],
  errors: [],
};
const RANGE = { from: 95, to: 115 };
const AREA = { left: 50, width: 200, height: 78 };

test.each<Cell>([
  { column: 0, row: 0 },
  { column: 1, row: 2 },
  { column: 2, row: "errors" },
])("hit testing finds the cell drawn at a position: %o", (cell) => {
  const { x, y, width, height } = cellBounds(MAP, RANGE, AREA, cell);
  expect(cellAt(MAP, RANGE, AREA, x + width / 2, y + height / 2)).toEqual(cell);
});

test("columns are clipped to the time range", () => {
  expect(cellBounds(MAP, RANGE, AREA, { column: 0, row: 0 })).toMatchObject({ x: 50, width: 50 });
});

test("a selection takes its cells' bounds and is unbounded at the edges", () => {
  const box = (a: Cell, b: Cell) => cellBox(MAP, hull(a, b));
  expect(box({ column: 2, row: 1 }, { column: 1, row: 1 })).toEqual({
    from: 100,
    to: 120,
    least: 1_000,
    most: 10_000,
  });
  expect(box({ column: 0, row: 0 }, { column: 0, row: 2 })).toEqual({ from: 90, to: 100 });
  expect(box({ column: 0, row: "errors" }, { column: 1, row: 2 })).toEqual({
    from: 90,
    to: 110,
    onlyErrors: true,
  });
});

test("powers of ten are labeled, unless their labels would overlap", () => {
  expect(labeledRows(MAP, AREA)).toEqual([2, 1, 0]);
  const edges = [1, 10, 18, 32, 56, 100, 178, 316, 562];
  expect(labeledRows({ ...MAP, edges }, AREA)).toEqual([5, 1]);
  expect(labeledRows({ ...MAP, edges: [18, 32, 56, 100, 178] }, AREA)).toEqual([3, 2, 1, 0]);
});

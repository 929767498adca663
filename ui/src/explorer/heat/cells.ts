/** Heat map cell geometry. */

import type { Box } from "../box";
import type { Heat } from "./heat";

export interface Cell {
  column: number;
  /** Row 0 holds the fastest requests; the error row is on top. */
  row: number | "errors";
}

interface Range {
  from: number;
  to: number;
}

/** Plot area of the canvas. */
interface Area {
  left: number;
  width: number;
  height: number;
}

const ERRORS_HEIGHT = 14;
/** Gap between the error row and the latency rows. */
const GAP = 4;
const LABEL_HEIGHT = 12;

const rowHeight = ({ edges }: Heat, { height }: Area) => (height - ERRORS_HEIGHT - GAP) / (edges.length - 1);

/** Bounds of a cell, clipped to the time range. */
export function cellBounds(heat: Heat, range: Range, area: Area, { column, row }: Cell) {
  const x = (time: number) =>
    area.left +
    (Math.min(Math.max(time - range.from, 0), range.to - range.from) / (range.to - range.from)) * area.width;
  const start = heat.times[column] ?? range.from;
  const [left, right] = [x(start), x(start + heat.width)];
  const height = row === "errors" ? ERRORS_HEIGHT : rowHeight(heat, area);
  const y = row === "errors" ? 0 : area.height - (row + 1) * height;
  return { x: left, y, width: right - left, height };
}

export function cellAt(heat: Heat, range: Range, area: Area, x: number, y: number): Cell {
  const time = range.from + ((x - area.left) / area.width) * (range.to - range.from);
  const column = heat.times.findLastIndex((start) => start <= time);
  const row = Math.floor((area.height - y) / rowHeight(heat, area));
  return {
    column: Math.max(column, 0),
    row: y < ERRORS_HEIGHT + GAP / 2 ? "errors" : Math.min(Math.max(row, 0), heat.edges.length - 2),
  };
}

/** Opposite corners of a selection. A drag that starts in the error row selects errors only. */
export function hull(a: Cell, b: Cell): [Cell, Cell] {
  const [left, right] = [Math.min(a.column, b.column), Math.max(a.column, b.column)];
  if (a.row === "errors")
    return [
      { column: left, row: "errors" },
      { column: right, row: "errors" },
    ];
  const other = b.row === "errors" ? Infinity : b.row;
  return [
    { column: left, row: Math.min(a.row, other) },
    { column: right, row: Math.max(a.row, other) },
  ];
}

/** Converts a cell range to a selection. The bottom and top rows are unbounded. */
export function cellBox({ times, width, edges }: Heat, [first, last]: [Cell, Cell]): Box {
  const time = { from: times[first.column], to: (times[last.column] ?? 0) + width };
  if (first.row === "errors" || last.row === "errors") return { ...time, onlyErrors: true };
  return {
    ...time,
    least: first.row > 0 ? edges[first.row] : undefined,
    most: last.row < edges.length - 2 ? edges[last.row + 1] : undefined,
  };
}

/**
 * The rows with an axis label, if the label above leaves room: those whose lower bound is a power of ten, or
 * any if the axis has fewer than two of those.
 */
export function labeledRows(heat: Heat, area: Area): number[] {
  const isRound = (edge: number) => Number.isInteger(Math.log10(edge));
  const isShort = heat.edges.slice(0, -1).filter(isRound).length < 2;
  const rows: number[] = [];
  for (let row = heat.edges.length - 2; row >= 0; row--) {
    const hasRoom = ((rows.at(-1) ?? Infinity) - row) * rowHeight(heat, area) >= LABEL_HEIGHT;
    if (hasRoom && (isShort || isRound(heat.edges[row]!))) rows.push(row);
  }
  return rows;
}

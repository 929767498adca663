/**
 * Geometry of the service map: box positions for a layout, and edges that never pass behind a box.
 *
 * An edge bends only in the gutters between columns, and crosses other columns straight through a gap between
 * their boxes. `x` runs along the calls and `y` across them; on a phone, the map swaps the two.
 */

import type { Call } from "./layout";

export interface Point {
  x: number;
  y: number;
}

/** The size of a box and of the available space, and the least distance between boxes. */
export interface Sizes {
  box: Point;
  space: Point;
  gap: Point;
}

/** A cubic Bézier curve. An edge's curves are connected by straight lines. */
export type Curve = [Point, Point, Point, Point];

export interface Drawing {
  size: Point;
  /** The top left corner of each box. */
  places: Map<string, Point>;
  /** For each call; empty for a call to itself. */
  routes: Curve[][];
}

/** More distance between boxes than this only makes the edges longer. */
const GAP_MAX = { x: 260, y: 130 };
/** The least distance between an edge and a box that it passes. */
const CLEARANCE = 5;
/** Room for the arrowhead. */
const ARROW = 7;

const clamp = (value: number, least: number, most: number) => Math.max(Math.min(value, most), least);

/** Splits a column that has more than `most` boxes into even parts. */
function split(column: string[], most: number): string[][] {
  const size = Math.ceil(column.length / Math.ceil(column.length / most));
  return Array.from({ length: Math.ceil(column.length / size) }, (_, at) =>
    column.slice(at * size, (at + 1) * size),
  );
}

/** Merges neighboring columns, the shortest first, so that a long chain of calls stays legible. */
export function fold(layout: string[][], columnsMax: number, rowsMax: number): string[][] {
  const columns = [...layout];
  while (columns.length > columnsMax) {
    const sizes = columns.slice(1).map(({ length }, at) => columns[at]!.length + length);
    const at = sizes.indexOf(Math.min(...sizes));
    if (at < 0 || sizes[at]! > rowsMax) break;
    columns.splice(at, 2, [...columns[at]!, ...columns[at + 1]!]);
  }
  return columns;
}

export function draw(
  layout: string[][],
  calls: Call[],
  { box, space, gap }: Sizes,
  rowsMax: number,
): Drawing {
  const columns = layout.flatMap((column) => split(column, rowsMax));
  const rows = Math.max(...columns.map(({ length }) => length), 1);
  const columnOf = new Map(columns.flatMap((column, at) => column.map((name) => [name, at] as const)));
  // Calls within the last column need a gutter after it.
  const hasLoop = calls.some(
    ([a, b]) => a !== b && columnOf.get(a) === columns.length - 1 && columnOf.get(b) === columns.length - 1,
  );
  const gutters = columns.length - 1 + Number(hasLoop);
  const gutter = clamp((space.x - columns.length * box.x) / Math.max(gutters, 1), gap.x, GAP_MAX.x);
  const between = clamp((space.y - rows * box.y) / (rows + 1), gap.y, GAP_MAX.y);
  const size = { x: columns.length * box.x + gutters * gutter, y: rows * (box.y + between) + between };

  const places = new Map(
    columns.flatMap((column, at) => {
      const top = (size.y - column.length * (box.y + between) + between) / 2;
      return column.map(
        (name, row) => [name, { x: at * (box.x + gutter), y: top + row * (box.y + between) }] as const,
      );
    }),
  );
  const left = (column: number) => column * (box.x + gutter);
  const middle = (name: string) => places.get(name)!.y + box.y / 2;

  // Where each edge crosses each column in between. Edges that share a gap get separate lanes, in order.
  const crossings = calls.map(([client, server]) => {
    const [from, to] = [columnOf.get(client)!, columnOf.get(server)!];
    return Array.from({ length: Math.max(Math.abs(to - from) - 1, 0) }, (_, at) => {
      const column = from + Math.sign(to - from) * (at + 1);
      const y = middle(client) + ((middle(server) - middle(client)) * (at + 1)) / Math.abs(to - from);
      const boxes = columns[column]!;
      return { column, y, gap: boxes.filter((name) => middle(name) < y).length };
    });
  });
  for (const lanes of Map.groupBy(crossings.flat(), ({ column, gap }) => `${column} ${gap}`).values()) {
    const { column, gap } = lanes[0]!;
    const [above, below] = [columns[column]![gap - 1], columns[column]![gap]];
    const top = above === undefined ? 0 : places.get(above)!.y + box.y;
    const bottom = below === undefined ? size.y : places.get(below)!.y;
    const margin = clamp((bottom - top) / 4, CLEARANCE, 30);
    const pitch = Math.min((bottom - top - 2 * margin) / lanes.length, 24);
    let previous = top + margin - pitch;
    for (const [at, lane] of lanes.toSorted((a, b) => a.y - b.y).entries()) {
      previous = lane.y = clamp(lane.y, previous + pitch, bottom - margin - pitch * (lanes.length - 1 - at));
    }
  }

  const ends = calls.map(([client, server], at) => {
    const direction = Math.sign(columnOf.get(server)! - columnOf.get(client)!);
    const end = (name: string, isRight: boolean, toward: number) => ({
      name,
      isRight,
      toward,
      y: middle(name),
    });
    return [
      end(client, direction >= 0, crossings[at]![0]?.y ?? middle(server)),
      end(server, direction <= 0, crossings[at]!.at(-1)?.y ?? middle(client)),
    ] as const;
  });
  // Edges at the same side of a box fan out, so that their arrowheads stay apart.
  const drawn = ends.filter(([from, to]) => from.name !== to.name).flat();
  for (const side of Map.groupBy(drawn, ({ name, isRight }) => `${isRight} ${name}`).values()) {
    const pitch = Math.min((box.y - 12) / side.length, 16);
    side
      .toSorted((a, b) => a.toward - b.toward)
      .forEach((end, at) => (end.y += (at - (side.length - 1) / 2) * pitch));
  }

  const routes = ends.map(([from, to], at): Curve[] => {
    if (from.name === to.name) return [];
    const start = { x: places.get(from.name)!.x + (from.isRight ? box.x : 0), y: from.y };
    const end = { x: places.get(to.name)!.x + (to.isRight ? box.x + ARROW : -ARROW), y: to.y };
    if (from.isRight && to.isRight) {
      const x = start.x + gutter * 0.6;
      return [[start, { x, y: start.y }, { x, y: end.y }, end]];
    }
    const sides = from.isRight ? [0, box.x] : [box.x, 0];
    const stops = [
      start,
      ...crossings[at]!.flatMap(({ column, y }) => sides.map((side) => ({ x: left(column) + side, y }))),
      end,
    ];
    return Array.from({ length: stops.length / 2 }, (_, index) => {
      const [a, b] = [stops[2 * index]!, stops[2 * index + 1]!];
      const x = (a.x + b.x) / 2;
      return [a, { x, y: a.y }, { x, y: b.y }, b];
    });
  });
  return { size, places, routes };
}

/** The point at a share `t` of a curve. */
export function along(curve: Curve, t: number): Point {
  const weights = [(1 - t) ** 3, 3 * t * (1 - t) ** 2, 3 * t ** 2 * (1 - t), t ** 3];
  const sum = (axis: keyof Point) => curve.reduce((sum, point, at) => sum + point[axis] * weights[at]!, 0);
  return { x: sum("x"), y: sum("y") };
}

/** Centers for labels that overlap neither each other nor a box. Earlier routes go first. */
export function labelPlaces(
  { routes, places }: Omit<Drawing, "size">,
  label: Point,
  box: Point,
): (Point | undefined)[] {
  const touchesBox = ({ x, y }: Point) =>
    [...places.values()].some(
      (corner) =>
        Math.abs(corner.x + box.x / 2 - x) < (box.x + label.x) / 2 &&
        Math.abs(corner.y + box.y / 2 - y) < (box.y + label.y) / 2,
    );
  const isNear = (a: Point, b: Point, share: number) =>
    Math.abs(a.x - b.x) < label.x * share && Math.abs(a.y - b.y) < label.y * share;
  const samples = routes.map((curves) =>
    curves.flatMap((curve) => Array.from({ length: 16 }, (_, at) => along(curve, at / 16))),
  );
  const taken: Point[] = [];
  return routes.map((curves, own) => {
    // A straight stretch through a column has the most room.
    const straight = curves
      .slice(1)
      .map(([start], at) => ({ x: (start.x + curves[at]![3].x) / 2, y: start.y }));
    const bent = curves.flatMap((curve) => [0.5, 0.4, 0.6, 0.3, 0.7].map((t) => along(curve, t)));
    // A label that covers other edges could be taken for theirs.
    const covered = (place: Point) =>
      samples.filter((points, at) => at !== own && points.some((point) => isNear(point, place, 0.6))).length;
    const [found] = [...straight, ...bent]
      .filter((place) => !touchesBox(place) && !taken.some((other) => isNear(place, other, 1)))
      .map((place) => ({ place, covered: covered(place) }))
      .toSorted((a, b) => a.covered - b.covered);
    if (found) taken.push(found.place);
    return found?.place;
  });
}

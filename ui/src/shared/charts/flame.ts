/** Flame graph geometry: rows of boxes, with children below their parent. Flame.svelte renders it. */

export interface Box {
  /** Stable across reloads. */
  id: string;
  name: string;
  /** Start and end, in any unit (time, bytes). */
  from: number;
  to: number;
  /** CSS variable from style.css. */
  color: string;
}

/** Each row holds non-overlapping boxes, sorted left to right. */
export type Rows<B extends Box> = B[][];

/** A box and its row. */
export interface BoxPosition<B extends Box> {
  box: B;
  depth: number;
}

/** Index of the first box in a row that ends after `point`. */
export function firstEndingAfter(row: Box[], point: number): number {
  let [low, high] = [0, row.length];
  while (low < high) {
    const middle = (low + high) >> 1;
    if (row[middle]!.to > point) high = middle;
    else low = middle + 1;
  }
  return low;
}

export function boxAt<B extends Box>(
  rows: Rows<B>,
  depth: number,
  point: number,
): BoxPosition<B> | undefined {
  const row = rows[depth] ?? [];
  const box = row[firstEndingAfter(row, point)];
  return box && box.from <= point ? { box, depth } : undefined;
}

/** The range that has all boxes. In a trace, a child may outlast its parent. */
export function extent(rows: Rows<Box>): { from: number; to: number } {
  const filled = rows.filter((row) => row.length);
  if (!filled.length) return { from: 0, to: 1 };
  return {
    from: Math.min(...filled.map((row) => row[0]!.from)),
    to: Math.max(...filled.map((row) => row.at(-1)!.to)),
  };
}

export function find<B extends Box>(rows: Rows<B>, id: string): BoxPosition<B> | undefined {
  for (const [depth, row] of rows.entries()) {
    const box = row.find((box) => box.id === id);
    if (box) return { box, depth };
  }
  return undefined;
}

/** Number of rows that contain a box at least `least` wide within the range. */
export function depthWithin(rows: Rows<Box>, from: number, to: number, least: number): number {
  for (let depth = rows.length; depth > 0; depth--) {
    const row = rows[depth - 1]!;
    for (let at = firstEndingAfter(row, from); at < row.length && row[at]!.from < to; at++) {
      if (row[at]!.to - row[at]!.from >= least) return depth;
    }
  }
  return 0;
}

/** Target of an arrow key: the parent (up), the widest child (down) or the adjacent box. */
export function neighbor<B extends Box>(
  rows: Rows<B>,
  { box, depth }: BoxPosition<B>,
  key: string,
): BoxPosition<B> | undefined {
  if (key === "ArrowUp") {
    const above = rows[depth - 1]?.findLast(({ from }) => from <= box.from);
    return above && { box: above, depth: depth - 1 };
  }
  if (key === "ArrowDown") {
    // Asynchronous work may follow its parent.
    const end = rows[depth]!.find(({ from }) => from > box.from)?.from ?? Infinity;
    const below = (rows[depth + 1] ?? []).filter(({ from }) => from >= box.from && from < end);
    const [widest] = below.toSorted((a, b) => b.to - b.from - (a.to - a.from));
    return widest && { box: widest, depth: depth + 1 };
  }
  const row = rows[depth]!;
  const next = row[row.indexOf(box) + (key === "ArrowLeft" ? -1 : 1)];
  return next && { box: next, depth };
}

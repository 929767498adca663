/** The data of the latency heat map. */

import type { Box } from "../box";

export interface Heat {
  /** Column start times in Unix seconds, and the column width. */
  times: number[];
  width: number;
  /** Row bounds in microseconds; one more than the number of rows. */
  edges: number[];
  /** Request counts by column, then row. */
  counts: number[][];
  errors: number[];
}

/**
 * Selects the slowest requests, starting at the lowest bound that leaves at most `share` of them above it.
 */
export function slowest({ counts, edges }: Heat, share: number): Box {
  const sums = edges.slice(1).map((_, at) => counts.reduce((sum, column) => sum + column[at]!, 0));
  const all = sums.reduce((sum, count) => sum + count, 0);
  let above = 0;
  let at = sums.length;
  while (at > 1 && above + sums[at - 1]! <= all * share) above += sums[--at]!;
  // If the top row alone exceeds the share, select it anyway.
  return { least: edges[Math.min(at, sums.length - 1)] };
}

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
 * Selects the slowest requests, starting at the lowest bound that leaves at most `share` of them above it. If
 * the slowest row alone has more, it is selected anyway, and the result has its share.
 */
export function slowest({ counts, edges }: Heat, share: number): { box: Box; share: number } {
  const sums = edges.slice(1).map((_, at) => counts.reduce((sum, column) => sum + column[at]!, 0));
  const all = sums.reduce((sum, count) => sum + count, 0);
  // The rows above may be empty, so that the others are not drawn too high.
  let at = Math.max(sums.findLastIndex(Boolean), 0);
  let above = sums[at] ?? 0;
  while (at > 1 && above + sums[at - 1]! <= all * share) above += sums[--at]!;
  return { box: { least: edges[at] }, share: Math.max(share, above / (all || 1)) };
}

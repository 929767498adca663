/** The most frequent values of some fields, with their counts. */

import { explore } from "../../shared/api/page";
import { selectionRequest } from "../request";
import type { Selection } from "../signals";

/** Counting this many rows takes ClickHouse about 0.1 s. */
const COUNTED_MAX = 100_000;
/** However many other rows must be read to find them. */
const COUNTED_MIN = 2_000;

interface Counts {
  times: number[];
  width: number;
  totals: number[];
  share?: number | null;
}

/** The latest part of a chart's range that has few enough rows to count; undefined if all of it has. */
export function countedPart(
  { times, width, totals, share }: Counts,
  range: { from: number; to: number },
): { from: number; to: number } | undefined {
  let [left, to] = [Math.max(COUNTED_MAX * (share ?? 1), COUNTED_MIN), 0];
  for (let at = times.length - 1; at >= 0; at--) {
    const [start, end, total] = [times[at]!, Math.min(times[at]! + width, range.to), totals[at]!];
    if (!total || start >= end || end <= range.from) continue;
    to ||= Math.ceil(end);
    if (total > left) return { from: Math.floor(end - ((end - start) * left) / total), to };
    left -= total;
  }
  return undefined;
}

export const loadFacets = (selection: Selection, fields: string[], abort: AbortSignal) =>
  explore("facets", { ...selectionRequest(selection), fields }, abort);

/** The chart above the list: a latency heat map of requests or spans, or the volume of logs by level. */

import { explore } from "../shared/api/page";
import type { Range } from "../shared/charts/lines";
import { selectionRequest } from "./request";
import type { Selection } from "./signals";

export type Overview = Awaited<ReturnType<typeof loadOverview>>;

/** `range` is the selection's time in Unix seconds. The result has the part of it that was read. */
export async function loadOverview(selection: Selection, range: Range, abort: AbortSignal, readsAll = false) {
  const chart = await explore("chart", { ...selectionRequest(selection), limit_scan: !readsAll }, abort);
  const { times, width, errors, heat, part_seconds } = chart;
  const to = part_seconds ? Math.min(range.to, (times.at(-1) ?? Infinity) + width) : range.to;
  return {
    ...chart,
    selection,
    range: part_seconds ? { from: to - part_seconds, to } : range,
    heat: heat ? { ...heat, times, width, errors } : undefined,
  };
}

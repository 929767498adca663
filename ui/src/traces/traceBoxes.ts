/** Geometry for the trace flame graph and waterfall. */

import { requestTitle } from "../explorer/signals";
import type { Box, Rows } from "../shared/charts/flame";
import { isFailed, type Span } from "./trace";

export interface SpanBox extends Box {
  span: Span;
}

/** Places children below their parent and moves concurrent spans to lower rows. */
export function boxes(spans: Span[], colors: Map<string, string>): Rows<SpanBox> {
  const rows: Rows<SpanBox> = [];
  const rowOf = new Map<Span, number>();
  for (const span of spans.toSorted((a, b) => a.start - b.start || a.level - b.level)) {
    let at = span.parent ? (rowOf.get(span.parent) ?? -1) + 1 : 0;
    while ((rows[at]?.at(-1)?.to ?? 0) > span.start) at += 1;
    rowOf.set(span, at);
    const name = `${span.service} ${requestTitle(span)}`;
    const color = isFailed(span) ? "--failed" : (colors.get(span.service) ?? "--raised");
    (rows[at] ??= []).push({ id: span.id, name, from: span.start, to: span.end, color, span });
  }
  return Array.from(rows, (row) => row ?? []);
}

/** Intervals closer than this fraction of the width are merged. */
const MERGE_GAP = 0.002;

interface Times {
  from: number;
  to: number;
}

/** Converts intervals to fractions of a range, merging close ones to bound their number. */
export function marks(times: (Times | Span)[], { from, to }: Times): { left: number; width: number }[] {
  const found: { left: number; width: number }[] = [];
  const intervals = times.map((time) => ("start" in time ? { from: time.start, to: time.end } : time));
  for (const interval of intervals.toSorted((a, b) => a.from - b.from)) {
    const left = (interval.from - from) / (to - from || 1);
    const right = (interval.to - from) / (to - from || 1);
    const last = found.at(-1);
    if (last && left - (last.left + last.width) < MERGE_GAP)
      last.width = Math.max(last.width, right - last.left);
    else found.push({ left, width: right - left });
  }
  return found;
}

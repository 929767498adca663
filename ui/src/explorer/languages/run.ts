/** Runs TraceQL and LogQL through the APIs of Tempo and Loki. A result is rows or time series. */

import { get } from "../../shared/api/client";
import {
  isMetricQuery,
  labelsOf,
  notesOfProgress,
  TRACE_POINTS,
  traceMetrics,
  type Attributes,
  type Progress,
} from "../../shared/api/tempo";
import { bucketSeconds } from "../../shared/state/buckets";
import { decolorized } from "../logs/logs";

export const ROWS_MAX = 200;
const POINTS = 120;

type Labels = Record<string, string>;
interface Range {
  from: number;
  to: number;
}

export interface Result {
  /** Traces or log lines, the latest first. Times are Unix microseconds. */
  rows: { time: number; service: string; text: string; trace: string; duration?: number; labels: Labels }[];
  times: number[];
  series: { name: string; values: (number | null)[] }[];
  notes: string[];
}

function chart(
  all: { labels: Labels; points: Map<number, number> }[],
  range: Range,
  notes: string[],
): Result {
  const found = [...new Set(all.flatMap(({ points }) => [...points.keys()]))].toSorted((a, b) => a - b);
  // A time without values keeps lines from bridging a gap in all series.
  const width = bucketSeconds(range, POINTS);
  const times = found.flatMap((time, at) =>
    found[at + 1]! > time + 1.5 * width ? [time, time + width] : time,
  );
  const series = all.map(({ labels, points }) => ({
    name:
      Object.entries(labels)
        .map(([name, value]) => `${name}=${value}`)
        .join(", ") || "value",
    values: times.map((time) => (Number.isFinite(points.get(time)) ? points.get(time)! : null)),
  }));
  return { rows: [], times, series, notes };
}

function list(rows: Result["rows"], notes: string[]): Result {
  const limit = rows.length >= ROWS_MAX ? [`only the latest ${ROWS_MAX} results are listed`] : [];
  return {
    rows: rows.toSorted((a, b) => b.time - a.time),
    times: [],
    series: [],
    notes: [...limit, ...notes],
  };
}

const parameters = (range: Range, own: Labels) =>
  new URLSearchParams({ ...own, start: `${Math.floor(range.from)}`, end: `${Math.ceil(range.to)}` });
const step = (range: Range) => `${bucketSeconds(range, POINTS)}s`;
const micros = (nanos: string) => Number(nanos.slice(0, -3));

interface Tempo {
  metrics: Progress;
  traces: {
    traceID: string;
    rootServiceName: string;
    rootTraceName: string;
    startTimeUnixNano: string;
    durationMs: number;
    spanSets: { spans: { attributes?: Attributes }[] }[];
  }[];
}

export async function runTraceQL(q: string, range: Range, signal: AbortSignal): Promise<Result> {
  if (isMetricQuery(q)) {
    const { series, notes } = await traceMetrics(q, range, bucketSeconds(range, TRACE_POINTS), signal);
    return chart(series, range, notes);
  }
  const search = parameters(range, { q, limit: `${ROWS_MAX}` });
  const { metrics, traces } = await get<Tempo>(`/tempo/api/search?${search}`, signal);
  const rows = traces.map((trace) => ({
    time: micros(trace.startTimeUnixNano),
    service: trace.rootServiceName,
    text: trace.rootTraceName,
    trace: trace.traceID,
    duration: trace.durationMs * 1e3,
    labels: labelsOf(trace.spanSets[0]?.spans[0]?.attributes),
  }));
  return list(rows, notesOfProgress(metrics));
}

interface Loki {
  warnings?: string[];
  data:
    | { resultType: "streams"; result: { stream: Labels; values: [string, string][] }[] }
    | { resultType: "matrix"; result: { metric: Labels; values: [number, string][] }[] };
}

export async function runLogQL(query: string, range: Range, signal: AbortSignal): Promise<Result> {
  const search = parameters(range, { query, step: step(range), limit: `${ROWS_MAX}` });
  const { data, warnings = [] } = await get<Loki>(`/loki/api/v1/query_range?${search}`, signal);
  if (data.resultType === "matrix") {
    const all = data.result.map(({ metric, values }) => ({
      labels: metric,
      points: new Map(values.map(([time, value]) => [time, Number(value)])),
    }));
    return chart(all, range, warnings);
  }
  const rows = data.result.flatMap(({ stream: { service_name = "", trace_id = "", ...labels }, values }) =>
    values.map(([time, line]) => ({
      time: micros(time),
      service: service_name,
      text: decolorized(line),
      trace: trace_id,
      labels,
    })),
  );
  return list(rows, warnings);
}

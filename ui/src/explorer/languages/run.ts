/** Runs TraceQL and LogQL through the APIs of Tempo and Loki. A result is rows or time series. */

import { get } from "../../shared/api/client";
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

type Attributes = { key: string; value: Record<string, unknown> }[];
const labelsOf = (attributes: Attributes = []): Labels =>
  Object.fromEntries(attributes.map(({ key, value }) => [key, `${Object.values(value)[0]}`]));

interface Tempo {
  metrics: { completedJobs: number; totalJobs: number };
  traces: {
    traceID: string;
    rootServiceName: string;
    rootTraceName: string;
    startTimeUnixNano: string;
    durationMs: number;
    spanSets: { spans: { attributes?: Attributes }[] }[];
  }[];
  series: { labels: Attributes; samples: { timestampMs: string; value: number }[] }[];
}

export async function runTraceQL(q: string, range: Range, signal: AbortSignal): Promise<Result> {
  const isMetric = /\|\s*(rate|compare|\w+_over_time)\s*\(/.test(q.replace(/"(?:[^"\\]|\\.)*"|`[^`]*`/g, ""));
  const path = isMetric
    ? `metrics/query_range?${parameters(range, { q, step: step(range) })}`
    : `search?${parameters(range, { q, limit: `${ROWS_MAX}` })}`;
  const { metrics, traces, series } = await get<Tempo>(`/tempo/api/${path}`, signal);
  const notes =
    metrics.completedJobs < metrics.totalJobs
      ? ["the result is partial: a limit was reached, a shard is missing, or storage is behind"]
      : [];
  if (isMetric) {
    const all = series.map(({ labels, samples }) => ({
      labels: labelsOf(labels),
      points: new Map(samples.map(({ timestampMs, value }) => [Number(timestampMs) / 1e3, value])),
    }));
    return chart(all, range, notes);
  }
  const rows = traces.map((trace) => ({
    time: micros(trace.startTimeUnixNano),
    service: trace.rootServiceName,
    text: trace.rootTraceName,
    trace: trace.traceID,
    duration: trace.durationMs * 1e3,
    labels: labelsOf(trace.spanSets[0]?.spans[0]?.attributes),
  }));
  return list(rows, notes);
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

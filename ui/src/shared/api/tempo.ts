/** Client for the metrics queries of the node's Tempo API (see docs/traceql.md). */

import { get } from "./client";
import type { Labels } from "./prometheus";

export type Attributes = { key: string; value: Record<string, unknown> }[];

export interface Progress {
  completedJobs: number;
  totalJobs: number;
}

interface Response {
  metrics: Progress;
  series: { labels: Attributes; samples: { timestampMs: string; value: number }[] }[];
}

/** The points of a chart. Counts depend on it, so it is the same wherever a query is drawn. */
export const TRACE_POINTS = 120;

export const labelsOf = (attributes: Attributes = []): Labels =>
  Object.fromEntries(attributes.map(({ key, value }) => [key, `${Object.values(value)[0]}`]));

export const notesOfProgress = ({ completedJobs, totalJobs }: Progress) =>
  completedJobs < totalJobs
    ? ["the result is partial: a limit was reached, a shard is missing, or storage is behind"]
    : [];

/** Whether a query returns series rather than traces. */
export const isMetricQuery = (q: string) =>
  /\|\s*(rate|compare|\w+_over_time)\s*\(/.test(q.replace(/"(?:[^"\\]|\\.)*"|`[^`]*`/g, ""));

export async function traceMetrics(
  q: string,
  { from, to }: { from: number; to: number },
  step: number,
  signal?: AbortSignal,
) {
  const parameters = { q, step: `${step}s`, start: `${Math.floor(from)}`, end: `${Math.ceil(to)}` };
  const path = `/tempo/api/metrics/query_range?${new URLSearchParams(parameters)}`;
  const { metrics, series } = await get<Response>(path, signal);
  return {
    notes: notesOfProgress(metrics),
    series: series.map(({ labels, samples }) => ({
      labels: labelsOf(labels),
      points: new Map(samples.map(({ timestampMs, value }) => [Number(timestampMs) / 1e3, value])),
    })),
  };
}

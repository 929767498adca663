/** Client for the node's Prometheus API (see docs/promql.md). */

import { bucketSeconds } from "../state/buckets";
import { open } from "./client";
import { partial } from "./partial.svelte";

export const PREFIX = "/prometheus/api/v1";

export type Labels = Record<string, string>;

interface Range {
  from: number;
  to: number;
}

export interface Matrix {
  times: number[];
  series: { labels: Labels; values: (number | null)[] }[];
  notes: string[];
}

const POINTS = 180;
/** How long a chart may stay empty after its first samples. */
const UNSEEN_SECONDS_MAX = 60;

export async function call<T>(path: string, parameters: Labels, signal?: AbortSignal) {
  const response = await open(`${PREFIX}/${path}?${new URLSearchParams(parameters)}`, { signal });
  const { data, warnings = [] } = (await response.json()) as { data: T; warnings?: string[] };
  const message = warnings.find((warning) => warning.startsWith("partial"));
  if (message) partial.record({ partial: { message } });
  return { data, notes: warnings.filter((warning) => warning !== message) };
}

const finite = (text: string) => (Number.isFinite(Number(text)) ? Number(text) : null);

/**
 * Evaluates a query at multiples of a round step, so that a refresh shows the same values. If there are none,
 * the result is that of `latestQuery`, or else of `query`, at the end of the range.
 */
export async function matrix(
  query: string,
  range: Range,
  signal: AbortSignal,
  { limit = 0, stepMin = 1, latestQuery = query } = {},
): Promise<Matrix> {
  const step = Math.max(bucketSeconds(range, POINTS), stepMin);
  const start = Math.ceil(range.from / step) * step;
  const times = Array.from(
    { length: Math.floor((range.to - start) / step) + 1 },
    (_, at) => start + at * step,
  );
  const parameters = { query, step: `${step}`, limit: `${limit}` };
  const found = await evaluate(parameters, times.length ? times : [start], signal);
  const end = Math.floor(range.to);
  // All samples may be newer than the last step.
  const mayBeNew = !found.series.length && end - (times.at(-1) ?? range.from) > UNSEEN_SECONDS_MAX;
  for (const text of new Set(mayBeNew ? [latestQuery, query] : [])) {
    const latest = await evaluate({ ...parameters, query: text }, [end], signal);
    if (latest.series.length) return latest;
  }
  return found;
}

async function evaluate(parameters: Labels, times: number[], signal: AbortSignal): Promise<Matrix> {
  type Result = { metric: Labels; values?: [number, string][]; histograms?: unknown }[];
  const { data, notes } = await call<{ result: Result }>(
    "query_range",
    { ...parameters, start: `${times[0]}`, end: `${times.at(-1)}` },
    signal,
  );
  if (data.result.some(({ histograms }) => histograms)) {
    notes.push("native histograms are not drawn; use histogram_quantile or histogram_count");
  }
  const series = data.result.map(({ metric, values = [] }) => {
    const byTime = new Map(values);
    return { labels: metric, values: times.map((time) => finite(byTime.get(time) ?? "NaN")) };
  });
  return { times, series, notes };
}

/** The result of an instant query, by the value of one label. */
export async function vector(query: string, label: string, time: number, signal: AbortSignal) {
  type Result = { metric: Labels; value: [number, string] }[];
  const parameters = { query, time: `${Math.floor(time)}` };
  const { data, notes } = await call<{ result: Result }>("query", parameters, signal);
  const values = new Map(data.result.map(({ metric, value }) => [metric[label] ?? "", finite(value[1])]));
  return { values, notes };
}

/** `name="value"`, for a selector. */
export const matcher = (name: string, value: string) =>
  `${/^\w+$/.test(name) ? name : JSON.stringify(name)}=${JSON.stringify(value)}`;

/** The rate of a scraped counter. Short ranges show each sample, whatever the interval between them. */
export function rate(selector: string, range: Range): string {
  const step = bucketSeconds(range, POINTS);
  return step <= 30 ? `irate(${selector}[5m])` : `rate(${selector}[${Math.max(2 * step, 300)}s])`;
}

/** Shortens each `rate` of a long range, which would spread a new counter's increase over hours. */
export const withShortRates = (query: string) => query.replace(/\brate\((.+?\})\[\d+s\]\)/g, "irate($1[5m])");

export interface Metric {
  name: string;
  type: string;
  help: string;
}

export async function metrics({ from, to }: Range, signal: AbortSignal): Promise<Metric[]> {
  const range = { start: `${Math.floor(from)}`, end: `${Math.ceil(to)}` };
  const [names, { data: metadata }] = await Promise.all([
    call<string[]>("label/__name__/values", range, signal),
    call<Record<string, { type: string; help: string }[]>>("metadata", {}, signal),
  ]);
  const described = new Map(Object.entries(metadata));
  return names.data.map((name) => {
    const [found] =
      described.get(name) ?? described.get(name.replace(/_(bucket|sum|count|total)$/, "")) ?? [];
    return { name, type: found?.type.replace("unknown", "") ?? "", help: found?.help ?? "" };
  });
}

/** A query that makes a useful chart of a metric. */
export function firstQuery({ name, type }: Metric): string {
  const selector = /^[a-z_:][\w:]*$/i.test(name) ? name : `{${JSON.stringify(name)}}`;
  if (name.endsWith("_bucket"))
    return `histogram_quantile(0.95, sum by (le, metaflow_service) (rate(${selector}[5m])))`;
  const isCounter = type
    ? type !== "gauge" && (type !== "summary" || /_(sum|count)$/.test(name))
    : /_(total|sum|count)$/.test(name);
  if (type === "histogram" && !/_(sum|count)$/.test(name)) {
    return `histogram_quantile(0.95, sum by (metaflow_service) (rate(${selector}[5m])))`;
  }
  return isCounter ? `rate(${selector}[5m])` : selector;
}

/** Guesses the unit from metric names, unless arithmetic or counting may have changed it. */
export function unitOf(query: string): string {
  const bare = query.replace(/"(?:[^"\\]|\\.)*"|\{[^}]*\}/g, "");
  if (/[*/]|\bcount|_count\b|\bbool\b|\b(changes|resets|absent\w*|timestamp|histogram_fraction)\(/.test(bare))
    return "short";
  const isRate = /\b(i?rate|deriv)\(/.test(bare) && !bare.includes("histogram_quantile");
  if (/_bytes/.test(bare)) return isRate ? "Bps" : "decbytes";
  if (/cpu\w*_seconds/.test(bare) && isRate) return "percentunit";
  if (/_seconds/.test(bare) && !isRate && !/(time|timestamp)_seconds\b(?<!uptime_seconds)/.test(bare)) {
    return "s";
  }
  return "short";
}

/** The labels that tell the series apart. */
export function distinguishing(series: { labels: Labels }[]): string[] {
  const names = new Set(series.flatMap(({ labels }) => Object.keys(labels)));
  return [...names].filter((name) => series.some(({ labels }) => labels[name] !== series[0]!.labels[name]));
}

/** Adds a matcher to every selector of a metric in a query; undefined if it names none of the metrics. */
export function narrowed(query: string, known: Set<string>, name: string, value: string): string | undefined {
  // Strings, selectors' bodies and label lists are matched only to be skipped.
  const parts =
    /"(?:[^"\\]|\\.)*"|\b(?:by|without|on|ignoring)\s*\([^)]*\)|([a-z_:][\w:]*)(\s*\{(?:"(?:[^"\\]|\\.)*"|[^}"])*\})?/gi;
  const changed = query.replace(parts, (all, metric: string | undefined, braces: string | undefined) => {
    if (!metric || !known.has(metric) || braces?.includes(matcher(name, value))) return all;
    const others = braces?.trim().slice(1, -1).trim().replace(/,$/, "");
    return `${metric}{${others ? `${others}, ` : ""}${matcher(name, value)}}`;
  });
  return changed === query ? undefined : changed;
}

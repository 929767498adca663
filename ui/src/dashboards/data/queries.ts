/** Runs the queries of a panel, in any of the four languages. */

import { get, open, post } from "../../shared/api/client";
import { partial } from "../../shared/api/partial.svelte";
import { PREFIX, type Labels } from "../../shared/api/prometheus";
import { notesOf, type Value } from "../../shared/api/rows";
import { isMetricQuery, TRACE_POINTS, traceMetrics } from "../../shared/api/tempo";
import type { ResponseOf } from "../../shared/api/types";
import type { Range, Values } from "../../shared/charts/lines";
import { expandMacros, type ChartQuery, type Language } from "../../shared/charts/query";
import { unitOfColumn } from "../../shared/charts/units";
import { bucketSeconds } from "../../shared/state/buckets";
import { parseDuration, startUnit } from "../../shared/state/url";
import { withOwnCounts } from "./buckets";
import { inQuery, inText, trusted, type Bindings } from "./interpolate";
import { languageOf, refIdOf, textOf, typeOf, type Panel, type Target } from "./model";
import { isDrawn } from "./transform";

export interface Context {
  range: Range;
  /** The node's time, in Unix seconds. */
  now: number;
  bindings: Bindings;
}

/** A series, or a column of a table. */
export interface Field {
  name: string;
  refId: string;
  /** What the query says about it; the panel may override this. */
  unit?: string;
  kind: "number" | "string" | "time";
  labels?: Labels;
}

export interface TimeSeries extends Field {
  labels: Labels;
  times: number[];
  values: Values;
}

export interface Table {
  columns: Field[];
  rows: Value[][];
}

export interface LogLine {
  /** Unix seconds. */
  time: number;
  text: string;
  labels: Labels;
}

/** Each result is there in all the forms that it can take. */
export interface PanelData {
  series: TimeSeries[];
  tables: Table[];
  lines: LogLine[];
  notes: string[];
}

const POINTS = 240;
const POINTS_MAX = 1_000;
/** As in Grafana, the assumed interval between samples unless a query has a minimum step. */
const SCRAPE_SECONDS = 15;
/** These bound the browser's memory, and the node's warning about the first is shown. */
const SERIES_MAX = 500;
const ROWS_MAX = 10_000;
const LINES = 200;
/** The node's counted figures end with the last window that is this old, and panels must end with them. */
const DELAY_SECONDS = 7;
const WINDOW_SECONDS = 10;
/** In long ranges, the open minute would cost more than the rest. */
const ROLLUP_DELAY_SECONDS = 20;
/** Stands for an unset tag. */
export const UNNAMED = "(none)";

const NOTHING: PanelData = { series: [], tables: [], lines: [], notes: [] };

interface Request extends ChartQuery {
  target: Target;
  refId: string;
  step: number;
  /** Whether a column of SQL becomes a series. By default, all metrics do. */
  isDrawn?: (column: string) => boolean;
}

/** Grafana's variables for the time range. */
export function withRange(
  { range: { from, to }, bindings }: Context,
  step = SCRAPE_SECONDS,
  scrape = step,
): Bindings {
  const length = Math.round(to - from);
  const own = {
    __interval: `${step}s`,
    __auto: `${step}s`,
    __interval_ms: step * 1_000,
    __rate_interval: `${Math.max(step + scrape, 4 * scrape)}s`,
    __range: `${length}s`,
    __range_s: length,
    __range_ms: length * 1_000,
    __from: Math.round(from * 1_000),
    __to: Math.round(to * 1_000),
  };
  return new Map([
    ...bindings,
    ...Object.entries(own).map(([name, value]) => [name, trusted(value)] as const),
  ]);
}

/** The targets that can run. */
const targetsOf = (panel: Panel) =>
  (typeOf(panel) === "text" ? [] : (panel.targets ?? [])).flatMap((target, index) => {
    const language = languageOf(target.datasource, panel.datasource);
    const canRun = !target.hide && language && textOf(target, language).trim();
    return canRun ? [{ target, language, refId: refIdOf(target, index) }] : [];
  });

/** A panel's queries with their variables replaced. SQL keeps its macros. */
export function requestsOf(panel: Panel, context: Context): Request[] {
  const least = (text?: string) => parseDuration(inText(`${text ?? ""}`, context.bindings).replace(">", ""));
  const requests = targetsOf(panel).map((it) => {
    const usual = ["sql", "traceql"].includes(it.language) ? 1 : SCRAPE_SECONDS;
    return { ...it, scrape: least(it.target.interval) ?? least(panel.interval) ?? usual };
  });
  const usualPoints = requests.some(({ language }) => language === "traceql") ? TRACE_POINTS : POINTS;
  const points = Math.min(Number(panel.maxDataPoints) || usualPoints, POINTS_MAX);
  // One step for all, so that the series can be stacked.
  const step = Math.max(bucketSeconds(context.range, points), ...requests.map(({ scrape }) => scrape));
  return requests.map(({ scrape, ...request }) => {
    const text = textOf(request.target, request.language);
    return { ...request, step, text: inQuery(text, request.language, withRange(context, step, scrape)) };
  });
}

/** A panel's queries without the dashboard's variables. They still follow the time range. */
export const standalone = (panel: Panel, bindings: Bindings) =>
  targetsOf(panel).map((it) => ({
    ...it,
    text: inQuery(textOf(it.target, it.language), it.language, bindings),
  }));

export async function runPanel(panel: Panel, context: Context, signal?: AbortSignal): Promise<PanelData> {
  const runners = { promql: runSeries, logql: runSeries, sql: runSql, traceql: runTraces };
  const run = async (request: Request) => {
    const own = { ...request, isDrawn: (column: string) => isDrawn(panel, column) };
    const data = await runners[request.language](own, context, signal);
    const isHistogram = request.target.format === "heatmap" || typeOf(panel) === "heatmap";
    return isHistogram ? { ...data, series: withOwnCounts(data.series) } : data;
  };
  const all = await Promise.all(requestsOf(panel, context).map(run));
  return {
    series: all.flatMap(({ series }) => series),
    tables: all.flatMap(({ tables }) => tables),
    lines: all.flatMap(({ lines }) => lines).sort((a, b) => b.time - a.time),
    notes: [...new Set(all.flatMap(({ notes }) => notes))],
  };
}

/** Calls Prometheus' or Loki's API. A form holds longer queries than a URL. */
export async function callApi<T>(language: Language, path: string, parameters: Labels, signal?: AbortSignal) {
  const url = `${language === "logql" ? "/loki/api/v1" : PREFIX}/${path}`;
  const response = await open(url, { method: "POST", body: new URLSearchParams(parameters), signal });
  const { data, warnings = [] } = (await response.json()) as { data: T; warnings?: string[] };
  const message = warnings.find((warning) => warning.startsWith("partial"));
  if (message) partial.record({ partial: { message } });
  return { data, notes: warnings.filter((warning) => warning !== message) };
}

type Sample = [number | string, string];
export interface Result {
  resultType: string;
  result: { metric?: Labels; stream?: Labels; value?: Sample; values?: Sample[] }[];
}

export const selectorOf = ({ __name__: metric = "", ...labels }: Labels) => {
  const pairs = Object.entries(labels).map(([name, value]) => `${name}=${JSON.stringify(value)}`);
  return pairs.length ? `${metric}{${pairs.join(", ")}}` : metric;
};

async function runSeries(request: Request, context: Context, signal?: AbortSignal): Promise<PanelData> {
  const { language, text: query, target, step } = request;
  const { from, to } = context.range;
  const isInstant = (target.instant && !target.range) || target.queryType === "instant";
  const start = Math.min(Math.ceil(from / step), Math.floor(to / step)) * step;
  const grid = Array.from({ length: Math.floor((to - start) / step) + 1 }, (_, at) => start + at * step);
  const isLines = language === "logql" && query.trimStart().startsWith("{");
  const lineLimit = Math.min(Number(target.maxLines) || LINES, POINTS_MAX);
  const limit = `${language === "logql" ? lineLimit : isInstant ? ROWS_MAX : SERIES_MAX}`;
  const [first, last] = isLines ? [Math.floor(from), Math.ceil(to)] : [start, grid.at(-1)];
  const { data, notes } = await (isInstant && !isLines
    ? callApi<Result>(language, "query", { query, limit, time: `${Math.floor(to)}` }, signal)
    : callApi<Result>(
        language,
        "query_range",
        { query, limit, start: `${first}`, end: `${last}`, step: `${step}` },
        signal,
      ));
  if (data.resultType === "streams") {
    const lines = data.result.flatMap(({ stream: labels = {}, values = [] }) =>
      values.map(([nanos, text]) => ({ time: Number(nanos) / 1e9, text, labels })),
    );
    if (lines.length === lineLimit) notes.push(`only the latest ${lineLimit} lines are shown`);
    const columns = [field(request, "Time", "time"), field(request, "Line", "string")];
    return {
      ...NOTHING,
      lines,
      tables: [{ columns, rows: lines.map(({ time, text }) => [time, text]) }],
      notes,
    };
  }
  const isScalar = ["scalar", "string"].includes(data.resultType);
  const found: Result["result"] = isScalar ? [{ value: data.result as unknown as Sample }] : data.result;
  if (found.some(({ value, values }) => !value && !values)) {
    notes.push("native histograms are not drawn; use histogram_quantile or histogram_count");
  }
  const series = found.map(({ metric: labels = {}, value, values }): TimeSeries => {
    const byTime = new Map(values);
    const texts = value ? [value[1]] : grid.map((time) => byTime.get(time));
    return {
      ...field(request, nameOf(request, labels, context), "number"),
      labels,
      times: value ? [grid.at(-1)!] : grid,
      values: texts.map((text) => (Number.isFinite(Number(text)) ? Number(text) : null)),
    };
  });
  return { ...NOTHING, series, tables: [tableOfSeries(request, series)], notes };
}

const own = (labels: Labels, name: string) => (Object.hasOwn(labels, name) ? labels[name]! : "");

/** Replaces each `{{label}}`. */
export const withLabels = (format: string, labels: Labels) =>
  format.replace(/\{\{\s*(.+?)\s*\}\}/g, (_, label: string) => own(labels, label));

function nameOf({ target: { legendFormat, format }, text }: Request, labels: Labels, { bindings }: Context) {
  const usual = format === "heatmap" ? "{{le}}" : "";
  const legend = legendFormat === "__auto" ? "" : inText(legendFormat ?? "", bindings);
  return withLabels(legend || usual, labels).trim() || selectorOf(labels) || (legend ? UNNAMED : text);
}

const field = ({ refId }: Request, name: string, kind: Field["kind"]): Field => ({ name, refId, kind });

/** Grafana's table format: the time, the labels and the value. */
function tableOfSeries(request: Request, series: TimeSeries[]): Table {
  const names = [...new Set(series.flatMap(({ labels }) => Object.keys(labels)))].sort();
  const labelColumns = names.map((name) => field(request, name, "string"));
  return {
    columns: [
      field(request, "Time", "time"),
      ...labelColumns,
      field(request, `Value #${request.refId}`, "number"),
    ],
    // Most panels never read these.
    get rows() {
      return series.flatMap(({ labels, times, values }) =>
        times.flatMap((time, at) =>
          values[at] === null && times.length > 1
            ? []
            : [[time, ...names.map((name) => own(labels, name)), values[at]!]],
        ),
      );
    },
  };
}

/** The range that SQL reads. Buckets are whole, because a rate over a partial one would be too low. */
export function sqlRange({ range, now }: Context, step = 1): Range {
  const isLong = range.to - range.from >= 86_400;
  const [delay, window] = isLong ? [ROLLUP_DELAY_SECONDS, 60] : [DELAY_SECONDS, WINDOW_SECONDS];
  const settled = Math.floor((now - delay) / window) * window;
  const end = Math.floor(Math.min(range.to, settled) / step) * step;
  // As on other pages. The rest of the first minute would take as many raw rows as the open one.
  const unit = Math.max(step, startUnit(range.to - range.from) === 1 ? 1 : 60);
  return { from: Math.min(Math.floor(range.from / unit) * unit, end - step), to: end - 1 };
}

export async function runSql(request: Request, context: Context, signal?: AbortSignal): Promise<PanelData> {
  const { text, step } = request;
  const sql = expandMacros(text, sqlRange(context, text.includes("$__timeGroup") ? step : 1), step);
  // Buckets of days must start where the range does.
  const response = await post<ResponseOf<"query">>("/v1/query/", { sql, timezone: "UTC" }, signal);
  const { columns: names, schemas, values } = response.result;
  const notes = notesOf(response).filter((note) => !note.endsWith("time zone UTC"));
  const limit = Number(/\bLIMIT\s+(\d+)[\s;]*$/i.exec(sql)?.[1]);
  if (values.length === limit && limit > 1)
    notes.push(`only the first ${limit} rows are shown, sorted and downloaded`);
  const seriesLimit = Number(/\bSLIMIT\s+(\d+)/i.exec(sql)?.[1]);
  const columns = schemas.map(({ label_type: label, value_type: type, unit }, at): Field => {
    const isNumber = label === "metric" && /Int|Float|Decimal/.test(type);
    const kind = label === "time" || unit.startsWith("unix_") ? "time" : isNumber ? "number" : "string";
    return { ...field(request, names[at]!, kind), unit: unitOfColumn(unit, sql) };
  });
  const cell = (value: unknown, at: number): Value => {
    if (value === null) return null;
    if (columns[at]!.kind !== "string") return Number(value) / (schemas[at]!.unit === "unix_us" ? 1e6 : 1);
    return typeof value === "string" ? value : JSON.stringify(value);
  };
  const table = { columns, rows: values.map((row) => row.map(cell)) };
  const series = seriesOfTable(table, context.range.to, request);
  if (new Set(series.map(({ labels }) => JSON.stringify(labels))).size === seriesLimit) {
    notes.push(`only the top ${seriesLimit} are shown`);
  }
  return { series, tables: [table], lines: linesOfTable(table), notes };
}

/** A series for each metric and combination of tags. Without a time column, each has one value. */
function seriesOfTable({ columns, rows }: Table, end: number, request: Request): TimeSeries[] {
  const of = (kind: Field["kind"]) => [...columns.keys()].filter((at) => columns[at]!.kind === kind);
  const [[time], tags] = [of("time"), of("string")];
  const metrics = of("number").filter((at) => request.isDrawn?.(columns[at]!.name) ?? true);
  const timeOf = (row: Value[]) => (time === undefined ? end : Number(row[time]));
  const groups = Map.groupBy(rows, (row) => JSON.stringify(tags.map((at) => row[at])));
  return [...groups.values()].flatMap((unsorted) => {
    const own = unsorted.toSorted((a, b) => timeOf(a) - timeOf(b));
    const labels = Object.fromEntries(tags.map((at) => [columns[at]!.name, `${own[0]![at] ?? ""}`]));
    return metrics.map((at) => {
      const names = Object.values(labels).map((value) => value || UNNAMED);
      const name = [...names, ...(metrics.length > 1 || !tags.length ? [columns[at]!.name] : [])].join(" · ");
      const values = own.map((row) => row[at] as number | null);
      return { ...columns[at]!, name, labels, times: own.map(timeOf), values };
    });
  });
}

/** The line is the column `body`, and the other strings are labels. */
function linesOfTable({ columns, rows }: Table): LogLine[] {
  const [time, body] = [
    columns.findIndex(({ kind }) => kind === "time"),
    columns.findIndex(({ name }) => name === "body"),
  ];
  const labels = (row: Value[]) =>
    Object.fromEntries(
      columns.flatMap(({ name }, at) => (at === time || at === body ? [] : [[name, `${row[at] ?? ""}`]])),
    );
  return time < 0 || body < 0
    ? []
    : rows.map((row) => ({ time: Number(row[time]), text: `${row[body]}`, labels: labels(row) }));
}

interface Search {
  traces: Record<
    "traceID" | "startTimeUnixNano" | "rootServiceName" | "rootTraceName" | "durationMs",
    string
  >[];
  metrics: { completedJobs: number; totalJobs: number };
}

async function runTraces(request: Request, context: Context, signal?: AbortSignal): Promise<PanelData> {
  const { text, step } = request;
  if (!isMetricQuery(text)) return runSearch(request, context, signal);
  const { series: found, notes } = await traceMetrics(text, context.range, step, signal);
  const known = found.flatMap(({ points }) => [...points.keys()]).sort((a, b) => a - b);
  const count = known.length && Math.round((known.at(-1)! - known[0]!) / step) + 1;
  const times = Array.from({ length: count }, (_, at) => known[0]! + at * step);
  const series = found.map(({ labels, points }): TimeSeries => {
    const values = times.map((time) => (Number.isFinite(points.get(time)) ? points.get(time)! : null));
    return { ...field(request, nameOf(request, labels, context), "number"), labels, times, values };
  });
  return { ...NOTHING, series, tables: [tableOfSeries(request, series)], notes };
}

async function runSearch(request: Request, { range }: Context, signal?: AbortSignal): Promise<PanelData> {
  const limit = Math.min(Number(request.target.limit) || 20, LINES);
  const parameters = {
    q: request.text,
    start: `${Math.floor(range.from)}`,
    end: `${Math.ceil(range.to)}`,
    limit: `${limit}`,
  };
  const { traces, metrics } = await get<Search>(
    `/tempo/api/search?${new URLSearchParams(parameters)}`,
    signal,
  );
  const columns = [
    field(request, "trace_id", "string"),
    field(request, "Start", "time"),
    field(request, "Service", "string"),
    field(request, "Name", "string"),
    { ...field(request, "Duration", "number"), unit: "ms" },
  ];
  const rows = traces.map((it) => [
    it.traceID,
    Number(it.startTimeUnixNano) / 1e9,
    it.rootServiceName,
    it.rootTraceName,
    Number(it.durationMs),
  ]);
  const notes = traces.length === limit ? [`only the latest ${limit} traces are shown`] : [];
  if (metrics.completedJobs < metrics.totalJobs) notes.push("the search is incomplete");
  return { ...NOTHING, tables: [{ columns, rows }], notes };
}

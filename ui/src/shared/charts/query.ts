/** The query behind a chart, in the form that a dashboard or an alerting rule can start from. */

import { bucketSeconds } from "../state/buckets";
import type { Range } from "./lines";

export type Language = "promql" | "logql" | "sql" | "traceql";

export const LANGUAGES: Record<Language, string> = {
  promql: "PromQL",
  logql: "LogQL",
  sql: "SQL",
  traceql: "TraceQL",
};

export interface ChartQuery {
  language: Language;
  /** SQL has the macros of docs/dashboards.md in place of its time range. */
  text: string;
  /** The panel's title, if the chart's own says too little elsewhere. */
  title?: string;
  /** The seconds per value, if the values depend on that, as counts do. */
  step?: number;
  /** The labels whose values name the series. */
  legend?: string[];
  /** The columns of SQL that the chart leaves out. */
  omitted?: string[];
}

/** The URL parameters from which a dashboard's panel or a rule starts. */
export const parametersOf = ({ language, text, step, legend, omitted }: ChartQuery) => ({
  language,
  query: text,
  step: step ? `${step}s` : undefined,
  legend: legend?.map((label) => `{{${label}}}`).join(" "),
  omitted: omitted?.join("\n"),
});

/** For the `panel_sql` of a response, once that has arrived. */
export const sqlQuery = (text?: string): ChartQuery | undefined =>
  text ? { language: "sql", text } : undefined;

/** Strings, quoted identifiers and comments, in which a quote means something else. */
export const SQL_OPAQUE = /('(?:[^'\\]|\\.)*'|"[^"]*"|`[^`]*`|--[^\n]*|\/\*.*?\*\/)/s;
const MACRO = /\$__(timeFilter|timeGroup|timeFrom|timeTo|interval_s)\b(?:\(\s*([\w.]*)\s*\))?/g;

/** `range` is in whole seconds, and includes its end. */
export function expandMacros(sql: string, { from, to }: Range, step: number): string {
  const macro = (_: string, name: string, argument?: string) => {
    const column = argument || "time";
    if (name === "timeFilter") return `(${column} >= ${from} AND ${column} <= ${to})`;
    if (name === "timeGroup") return `time(${column}, ${step}, 1, null)`;
    return `${name === "timeFrom" ? from : name === "timeTo" ? to : step}`;
  };
  return sql
    .split(SQL_OPAQUE)
    .map((part, at) => (at % 2 ? part : part.replace(MACRO, macro)))
    .join("");
}

const POINTS = 120;

/** A statement for the SQL editor, which has no time range to fill in the macros with. */
export const withoutMacros = (sql: string, range: Range, step = bucketSeconds(range, POINTS)) =>
  expandMacros(sql, { from: Math.floor(range.from), to: Math.ceil(range.to) - 1 }, step);

/**
 * Lets a statement follow a dashboard's time range, if it has one simple range. Its buckets stay, because
 * sums and counts depend on them.
 */
export function withMacros(sql: string): string {
  const range = /\(time >= \d+ AND time <= \d+\)|\btime >=? now\(\) - \d+(?=\s*(?:$|[a-z)]))/gi;
  return sql.match(range)?.length === 1 ? sql.replace(range, () => "$__timeFilter") : sql;
}

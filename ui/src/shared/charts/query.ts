/** The query behind a chart, in the form that a dashboard or an alerting rule can start from. */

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
}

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

/** Lets a statement follow a dashboard's time range, if it has one simple range and buckets. */
export function withMacros(sql: string): string {
  const range = /\(time >= \d+ AND time <= \d+\)|\btime >=? now\(\) - \d+(?=\s*(?:$|[a-z)]))/gi;
  if (sql.match(range)?.length !== 1) return sql;
  return sql
    .replace(range, () => "$__timeFilter")
    .replace(/\btime\(time, \d+(, 1, null)?\)/, () => "$__timeGroup");
}

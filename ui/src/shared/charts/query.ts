/** The query behind a chart, in the form that a dashboard or an alerting rule can start from. */

import { conditions, type Scope } from "../filter/filter";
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

interface SeriesStatement {
  metrics: string;
  table: string;
  filter?: string;
  scope?: Scope;
  more?: string[];
}

/** SQL for metrics over time. An alert that is created from it uses the first. */
export function seriesQuery({ metrics, table, filter = "", scope, more = [] }: SeriesStatement): ChartQuery {
  const where = ["$__timeFilter", ...conditions(filter, scope), ...more].join(" AND ");
  const text = `SELECT $__timeGroup AS t, ${metrics}\nFROM ${table} WHERE ${where} GROUP BY t ORDER BY t`;
  return { language: "sql", text };
}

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

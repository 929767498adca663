/** Expands time macros and dashboard variables in SQL. */

import type { ScopedVars, TimeRange } from "@grafana/data";
import { getTemplateSrv } from "@grafana/runtime";

import { escaped, quoted } from "./query";

/** What a query is run with. */
export interface Context {
  range: TimeRange;
  intervalMs?: number;
  scopedVars?: ScopedVars;
}

/** Strings, quoted identifiers and comments, in which a quote means something else. */
const OPAQUE = /('(?:[^'\\]|\\.)*'|"[^"]*"|`[^`]*`|--[^\n]*|\/\*.*?\*\/)/s;
const MACRO = /\$__(timeFilter|timeGroup|timeFrom|timeTo|interval_s)\b(?:\(\s*([\w.]*)\s*\))?/g;

/** The range in Unix seconds. */
export const seconds = ({ from, to }: TimeRange) => ({ from: from.unix(), to: to.unix() });

export function interpolate(sql: string, { range, intervalMs = 0, scopedVars }: Context): string {
  const { from, to } = seconds(range);
  const width = Math.max(1, Math.round(intervalMs / 1_000));
  const macro = (_: string, name: string, argument?: string) => {
    const column = argument || "time";
    if (name === "timeFilter") return `(${column} >= ${from} AND ${column} <= ${to})`;
    if (name === "timeGroup") return `time(${column}, ${width}, 1, null)`;
    return `${name === "timeFrom" ? from : name === "timeTo" ? to : width}`;
  };
  const parts = sql.split(OPAQUE).map((part, at) => (at % 2 ? part : part.replace(MACRO, macro)));
  return interpolateVariables(parts.join(""), scopedVars);
}

/** A variable becomes a list of strings, or its escaped value if it is inside a string. */
export function interpolateVariables(sql: string, scopedVars?: ScopedVars): string {
  const list = (value: unknown) => [value].flat().map(String);
  const inString = (value: unknown) => list(value).map(escaped).join(",");
  const bare = (value: unknown) =>
    typeof value === "number" ? `${value}` : list(value).map(quoted).join(", ") || "''";
  const parts = sql.split(OPAQUE).map((part, at) => {
    if (at % 2 === 0) return getTemplateSrv().replace(part, scopedVars, bare);
    return part.startsWith("'") ? getTemplateSrv().replace(part, scopedVars, inString) : part;
  });
  return parts.join("");
}

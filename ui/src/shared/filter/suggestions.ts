/** Completion of tag names and values in the filter. */

import { query } from "../api/client";
import { text } from "../api/rows";
import type { Time } from "../state/url";
import { column, compile, LEVELS, literal, parseFilter, STATUSES, TAGS, type Scope } from "./filter";
import { source, whereIn } from "./statement";

/** The part of a filter that a suggestion replaces. With a tag it is a value, otherwise a tag name. */
export interface Site {
  from: number;
  to: number;
  tag: string;
  typed: string;
}

export interface Suggestion {
  label: string;
  about: string;
  inserted: string;
}

const SHOWN_MAX = 12;

/** Tags that are offered before anything is typed. */
const COMMON: Record<string, string> = {
  service: "client or server",
  status: "ok, error, timeout",
  code: "404, 5xx",
  duration: "250ms, 1s",
  level: "warn, error",
  endpoint: "path, method or statement",
  protocol: "http, postgres",
  client: "calling service",
  server: "called service",
  host: "machine",
  namespace: "Kubernetes namespace",
  pod: "Kubernetes pod",
  trace: "trace ID",
};

const FIXED: Record<string, string[]> = {
  status: STATUSES,
  level: LEVELS.toReversed(),
  code: ["5xx", "4xx", "3xx", "2xx"],
  duration: ["10ms", "100ms", "1s", "10s"],
  size: ["1kB", "100kB", "1MB"],
};

/** Tags whose values hardly repeat. */
const UNLISTED = /^(trace_id|span_id|body|request_resource)$/;

export function siteAt(filter: string, caret: number): Site {
  const found = parseFilter(filter).find(({ at, text }) => at < caret && caret <= at + text.length);
  if (!found) return { from: caret, to: caret, tag: "", typed: "" };
  const { at, text, tag, operator, isNegated } = found;
  const start = at + Number(isNegated) + (tag ? tag.length + operator.length : 0);
  if (caret < start) return { from: at + Number(isNegated), to: start, tag: "", typed: tag };
  const earlier = /^(?:(?:"(?:[^"\\]|\\.)*"|[^",])*,)*/.exec(filter.slice(start, caret))![0];
  const from = start + earlier.length;
  return { from, to: at + text.length, tag, typed: filter.slice(from, caret).replaceAll('"', "") };
}

export async function suggest(site: Site, scope: Scope, time: Time, signal: AbortSignal) {
  const found = await (site.tag ? values(site, scope, time, signal) : names(site.typed, scope));
  return found.slice(0, SHOWN_MAX);
}

async function names(typed: string, scope: Scope): Promise<Suggestion[]> {
  const all = new Map(Object.entries(COMMON));
  if (typed) {
    for (const alias of Object.keys(TAGS)) all.set(alias, all.get(alias) ?? "");
    const catalog = await import("../api/catalog");
    const table = scope === "logs" || scope === "spans" ? scope : "l7_flow_log";
    for (const { name, about } of await catalog.names({ kind: "tags", table })) {
      if (!all.has(name) && !/_(id|str|key)(_[01])?$/.test(name)) all.set(name, about);
    }
  }
  const applies = (name: string) => !compile(`${name}~x`, scope).problems.length;
  const sign = (name: string) => (name === "duration" || name === "size" ? ">" : "=");
  return [...all]
    .filter(([name]) => name.startsWith(typed.toLowerCase()) && applies(name))
    .map(([label, about]) => ({ label, about, inserted: label + sign(label) }));
}

async function values({ tag, typed }: Site, scope: Scope, time: Time, signal: AbortSignal) {
  const suggestion = (label: string): Suggestion => ({ label, about: "", inserted: `${literal(label)} ` });
  if (Object.hasOwn(FIXED, tag)) return FIXED[tag]!.filter((one) => one.startsWith(typed)).map(suggestion);
  if (UNLISTED.test(column(tag))) return [];
  const table = scope === "logs" || scope === "spans" ? scope : source("application_map", `${tag}~x`);
  const sql = `SELECT ${column(tag)} AS value, Count(row) AS found FROM ${table} ${whereIn(scope, time, "")}
GROUP BY value ORDER BY found DESC LIMIT 1000`;
  const all = (await query(sql, signal)).rows.map((row) => text(row, "value"));
  return all.filter((value) => value && value.toLowerCase().includes(typed.toLowerCase())).map(suggestion);
}

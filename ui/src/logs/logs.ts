/** Queries for log records, their volume and their patterns. */

import { number, text, type Row } from "../shared/api/rows";
import { quoted } from "../shared/filter/filter";
import { bucketSeconds, whereIn } from "../shared/filter/statement";
import type { Time } from "../shared/state/url";

export const RECORDS_MAX = 200;
const BUCKETS = 90;

const FIELDS_MAX = 200;
/** The node's limit on a regular expression, less a margin. */
const REGEX_BYTES_MAX = 1_000;

export const WILDCARD = "<_>";

export interface Selection {
  time: Time;
  filter: string;
  /** Further SQL conditions. */
  more?: string[];
}

/** A condition on the lines of a pattern. One that ends in `…` describes only their start. */
export function hasPattern(pattern: string): string {
  const escaped = (text: string) => text.replace(/[\\.+*?()|[\]{}^$]/g, "\\$&");
  const texts = pattern.replace(/…$/, "").split(WILDCARD);
  // Numbers may be padded.
  const parts = texts.map((text, at) => (at ? " *\\S+" : "^") + escaped(text));
  if (!pattern.endsWith("…")) parts.push("$");
  while (parts.length > 1 && new Blob(parts).size > REGEX_BYTES_MAX) parts.pop();
  return `body REGEXP ${quoted(parts.join(""))}`;
}

/** What orders records, and makes up their IDs. Many may have the same time. */
const ORDER = ["end_time", "agent_id", "batch_seq", "position"];

/** Conditions on the records that are older (`<`, `<=`) or newer (`>`) than the one with this ID. */
export function relativeTo(id: string, operator: "<" | "<=" | ">"): string[] {
  if (!/^\d+(-\d+){3}$/.test(id)) return [];
  const values = id.split("-");
  const compare = (at: number): string => {
    const is = (sign: string) => `${ORDER[at]} ${sign} ${values[at]}`;
    return at === ORDER.length - 1
      ? is(operator)
      : `(${is(operator[0]!)} OR ${is("=")} AND ${compare(at + 1)})`;
  };
  return [compare(0)];
}

const from = ({ time, filter, more = [] }: Selection) =>
  `FROM logs ${whereIn("logs", time, filter, ...more)}`;

export const volumeStatement = (selection: Selection) =>
  `SELECT time(time, ${bucketSeconds(selection.time, BUCKETS)}, 1, 0) AS t, countIf(level >= 5) AS errors,
  countIf(level = 4) AS warnings, countIf(level < 4) AS others
${from(selection)} GROUP BY t ORDER BY t`;

export const listStatement = (selection: Selection, limit = RECORDS_MAX, direction = "DESC") =>
  `SELECT end_time, level_str, auto_service, host, pod, pid, body, trace_id, span_id, label, attribute,
  tenant, severity_text, agent_id, toString(batch_seq) AS batch, position
${from(selection)} ORDER BY ${ORDER.map((key) => `${key} ${direction}`).join(", ")} LIMIT ${limit}`;

/** The records after the one with this ID, oldest first, and those up to it, newest first. */
export function surroundingStatements({ more = [], ...rest }: Selection, id: string): string[] {
  const half = (operator: ">" | "<=", direction: string) =>
    listStatement({ ...rest, more: [...more, ...relativeTo(id, operator)] }, RECORDS_MAX / 2, direction);
  return [half(">", "ASC"), half("<=", "DESC")];
}

export function patternsPath({ time, filter, more = [] }: Selection): string {
  const condition = whereIn("logs", time, filter, ...more).replace(/^WHERE /, "");
  return `/v1/log-patterns?${new URLSearchParams({ filter: condition })}`;
}

export const servicesStatement = (selection: Selection) =>
  `SELECT auto_service, Count(row) AS found ${from(selection)}
GROUP BY auto_service ORDER BY found DESC LIMIT 12`;

export interface LogRecord {
  id: string;
  /** Unix microseconds. */
  time: number;
  level: string;
  service: string;
  host: string;
  body: string;
  traceId: string;
  /** Filter tags and their values. */
  fields: [tag: string, value: string][];
}

/** A text without a terminal's colors and other control sequences. */
const decolorized = (text: string) =>
  text
    .split("\x1b[")
    .map((part, at) => (at ? part.replace(/^[ -?]*[@-~]/, "") : part))
    .join("");

/** The fields of a body that is a JSON object. */
function bodyFields(body: string): [string, string][] {
  const flatten = (name: string, value: unknown): [string, string][] => {
    if (value === null) return [];
    if (typeof value !== "object" || Array.isArray(value)) {
      return [[name, typeof value === "string" ? value : JSON.stringify(value)]];
    }
    return Object.entries(value).flatMap(([key, inner]) => flatten(`${name}.${key}`, inner));
  };
  // Long IDs would lose digits as numbers.
  const exact = (_: string, value: unknown, context?: { source: string }) =>
    Number.isInteger(value) && !Number.isSafeInteger(value) ? (context?.source ?? value) : value;
  try {
    return /^\s*\{/.test(body)
      ? [...new Map(flatten("body", JSON.parse(body, exact)))].slice(0, FIELDS_MAX)
      : [];
  } catch {
    return [];
  }
}

export function record(row: Row): LogRecord {
  const entries = (name: string) =>
    Object.entries(JSON.parse(text(row, name) || "{}") as Record<string, unknown>)
      .map(([key, value]): [string, string] => [`${name}.${key}`, `${value}`])
      .toSorted();
  const own = {
    service: "auto_service",
    host: "host",
    pod: "pod",
    pid: "pid",
    trace: "trace_id",
    span_id: "span_id",
    tenant: "tenant",
    severity_text: "severity_text",
  };
  const tags = Object.entries(own).map(([tag, column]): [string, string] => [tag, text(row, column)]);
  return {
    id: [row.end_time, row.agent_id, row.batch, row.position].join("-"),
    time: number(row, "end_time"),
    level: text(row, "level_str"),
    service: text(row, "auto_service"),
    host: text(row, "host"),
    body: decolorized(text(row, "body")),
    traceId: text(row, "trace_id"),
    fields: [
      ...tags.filter(([, value]) => value && value !== "0"),
      ...bodyFields(text(row, "body")),
      ...entries("label"),
      ...entries("attribute"),
    ],
  };
}

/** Records without the copies that a repeated delivery leaves. */
export const records = (rows: Row[]) => [...new Map(rows.map(record).map((one) => [one.id, one])).values()];

/** The CSS class for a level. */
export const toneOf = (level: string) => ({ fatal: "bad", error: "bad", warn: "warn" })[level] ?? "quiet";

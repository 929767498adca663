/** Queries for log records, their volume and their patterns. */

import { number, text, type Row } from "../shared/api/rows";
import { LEVELS, quoted } from "../shared/filter/filter";
import { bucketSeconds, whereIn } from "../shared/filter/statement";
import type { Time } from "../shared/state/url";

export const RECORDS_MAX = 200;
const PATTERNS_MAX = 100;
const BUCKETS = 90;

export const WILDCARD = "<*>";

/** The start of a record's first line, in which words with a digit (numbers, IDs, times) are masked. */
export const masked = (column: string) =>
  `replaceRegexpAll(extract(${column}, '^[^\\\\n]{0,200}'), '[\\\\w.:+-]*\\\\d[\\\\w.:+-]*', '${WILDCARD}')`;

export interface Selection {
  time: Time;
  filter: string;
  /** Further SQL conditions. */
  more?: string[];
}

export const hasPattern = (pattern: string) => `${masked("body")} = ${quoted(pattern)}`;

const from = ({ time, filter, more = [] }: Selection) =>
  `FROM logs ${whereIn("logs", time, filter, ...more)}`;

export const volumeStatement = (selection: Selection) =>
  `SELECT time(time, ${bucketSeconds(selection.time, BUCKETS)}, 1, 0) AS t, countIf(level >= 5) AS errors,
  countIf(level = 4) AS warnings, countIf(level < 4) AS others
${from(selection)} GROUP BY t ORDER BY t`;

export const listStatement = (selection: Selection, limit = RECORDS_MAX) =>
  `SELECT end_time, level_str, auto_service, host, pod, pid, body, trace_id, span_id, label, attribute,
  agent_id, batch_seq, position
${from(selection)} ORDER BY end_time DESC, position DESC LIMIT ${limit}`;

export const patternsStatement = (selection: Selection) =>
  `SELECT ${masked("body")} AS pattern, auto_service, max(level) AS worst, Count(row) AS found,
  min(time) AS first
${from(selection)} GROUP BY pattern, auto_service ORDER BY found DESC LIMIT ${PATTERNS_MAX}`;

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
  };
  const tags = Object.entries(own).map(([tag, column]): [string, string] => [tag, text(row, column)]);
  return {
    id: [row.end_time, row.agent_id, row.batch_seq, row.position].join("-"),
    time: number(row, "end_time"),
    level: text(row, "level_str"),
    service: text(row, "auto_service"),
    host: text(row, "host"),
    body: text(row, "body"),
    traceId: text(row, "trace_id"),
    fields: [
      ...tags.filter(([, value]) => value && value !== "0"),
      ...entries("label"),
      ...entries("attribute"),
    ],
  };
}

/** Records without the copies that a repeated delivery leaves. */
export const records = (rows: Row[]) => [...new Map(rows.map(record).map((one) => [one.id, one])).values()];

export const levelName = (level: number) => LEVELS[level] ?? "";

/** The CSS class for a level. */
export const toneOf = (level: string) => ({ fatal: "bad", error: "bad", warn: "warn" })[level] ?? "quiet";

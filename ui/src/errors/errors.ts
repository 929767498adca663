/** Queries for exceptions in logs and spans. */

import { query } from "../shared/api/client";
import { noteLimit, number, text, type Row } from "../shared/api/rows";
import { conditions, quoted } from "../shared/filter/filter";
import { spanConditions } from "../shared/filter/spans";
import { bucketSeconds, whereIn } from "../shared/filter/statement";
import type { Time } from "../shared/state/url";
import { BUCKETS } from "./failures";

/** Per table. The chart is the sum of the groups, so this must cover a fleet's, not just a screenful. */
const GROUPS_MAX = 2_000;
const OCCURRENCES_MAX = 20;

/** A table with exceptions, and SQL for their parts. */
interface Source {
  table: string;
  filter: (filter: string) => string[];
  /** An attribute `exception.NAME` as it was sent. */
  sent: (name: string) => string;
  printed: string;
  count: string;
}

const attribute = (name: string) => `\`attribute.${name}\``;
const either = (first: string, second: string) => `if(${first} != '', ${first}, ${second})`;

const SOURCES: Source[] = [
  {
    table: "logs",
    filter: (filter) => conditions(filter, "logs"),
    sent: (name) => attribute(`exception.${name}`),
    printed: "body",
    // An event that was sent again to another node has a second row.
    count: `countIf(NOT exist(${attribute("sentry.event_id")})) + UniqExact(${attribute("sentry.event_id")})`,
  },
  {
    table: "spans",
    filter: spanConditions,
    sent: (name) => `JSONExtractString(arrayFirst(event -> JSONExtractString(event, 'name') = 'exception',
  JSONExtractArrayRaw(events)), 'attributes', 'exception.${name}')`,
    printed: "''",
    // Every span that an exception passes through records it.
    count: "Uniq(trace_id)",
  },
];

function from(source: Source, time: Time, filter: string, ...more: string[]): string {
  const all = [...source.filter(filter), "exception_group != ''", ...more];
  return `FROM ${source.table} ${whereIn("requests", time, "", ...all)}`;
}

export interface ExceptionGroup {
  /** The table, the `exception_group` and the service, joined by colons. */
  key: string;
  service: string;
  type: string;
  message: string;
  count: number;
  /** Unix seconds. */
  first: number;
  last: number;
  /** Counts per bucket. */
  counts: number[];
}

/** Exceptions over time and by group. `range` is `time` in Unix seconds. */
export async function exceptions(
  time: Time,
  range: { from: number; to: number },
  filter: string,
  signal: AbortSignal,
) {
  const width = bucketSeconds(time, BUCKETS);
  const statement = (source: Source) =>
    `SELECT concat('${source.table}:', exception_group, ':', service) AS group_key, service,
  any(kind) AS type, argMax(said, last) AS message, sum(found) AS occurrences, min(first) AS earliest,
  max(last) AS latest, groupArray(t) AS buckets, groupArray(found) AS counts
FROM (SELECT exception_group, auto_service AS service, time(time, ${width}) AS t, any(exception_type) AS kind,
  argMax(exception_message, end_time) AS said, ${source.count} AS found, min(time) AS first, max(time) AS last
  ${from(source, time, filter)} GROUP BY exception_group, service, t)
GROUP BY exception_group, service ORDER BY occurrences DESC LIMIT ${GROUPS_MAX}`;
  const results = await Promise.all(SOURCES.map((source) => query(statement(source), signal)));
  const start = Math.floor(range.from / width) * width;
  const times = Array.from({ length: Math.ceil((range.to - start) / width) }, (_, at) => start + at * width);
  const [logged = [], traced = []] = results.map(({ rows }) => rows.map((row) => group(row, times, width)));
  // Programs often report an exception in both ways, with slightly different text.
  const likeness = ({ service, type, message }: ExceptionGroup) =>
    [service, type.split(".").at(-1), message.replace(/\w*\d\w*|\W/g, "").slice(0, 80)].join();
  const known = new Set(logged.map(likeness));
  const groups = [...logged, ...traced.filter((group) => !known.has(likeness(group)))];
  const counts = times.map((_, at) => groups.reduce((sum, { counts }) => sum + counts[at]!, 0));
  const notes = results.flatMap((result) => noteLimit(result, GROUPS_MAX, "most frequent groups").notes);
  const hidden = logged.length + traced.length - groups.length;
  if (hidden)
    notes.push(`groups of spans left out because their service logged the same type and message: ${hidden}`);
  return { times, counts, groups, notes: [...new Set(notes)] };
}

function group(row: Row, times: number[], width: number): ExceptionGroup {
  const list = (name: string) => (text(row, name).match(/[\d.]+/g) ?? []).map(Number);
  const [buckets, found] = [list("buckets"), list("counts")];
  const counts = times.map(() => 0);
  for (const [at, time] of buckets.entries()) {
    const place = Math.min(Math.max(Math.floor((time - times[0]!) / width), 0), times.length - 1);
    counts[place]! += found[at] ?? 0;
  }
  return {
    key: text(row, "group_key"),
    service: text(row, "service"),
    type: text(row, "type"),
    message: text(row, "message"),
    count: number(row, "occurrences"),
    first: number(row, "earliest"),
    last: number(row, "latest"),
    counts,
  };
}

/** The latest exceptions of a group. */
export function occurrencesStatement(key: string, time: Time, filter: string): string {
  const [table, group = "", ...service] = key.split(":");
  const source = SOURCES.find((source) => source.table === table) ?? SOURCES[0]!;
  const own = [`exception_group = ${quoted(group)}`, `auto_service = ${quoted(service.join(":"))}`];
  return `SELECT end_time, trace_id, host AS machine,
  ${either(source.sent("message"), "exception_message")} AS message,
  ${either(source.sent("stacktrace"), source.printed)} AS stack
${from(source, time, filter, ...own)}
ORDER BY end_time DESC LIMIT ${OCCURRENCES_MAX}`;
}

/** Splits a stack trace into lines, and marks the frames of libraries and runtimes. */
export function stackLines(stack: string): { line: string; isLibrary: boolean }[] {
  const LIBRARY = /-packages\/|\/lib\/python|node_modules|node:|\/pkg\/mod\/|\bat (java|jdk|sun|System)\./;
  let isLibrary = false;
  return stack
    .trimEnd()
    .split("\n")
    .map((line) => {
      // Python follows a frame with its source code.
      const isSource = /^ {4}(?!\s*at )/.test(line);
      isLibrary = LIBRARY.test(line) || (isLibrary && isSource);
      return { line, isLibrary };
    });
}

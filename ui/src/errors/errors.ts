/** Queries for exceptions in logs and spans. */

import { query } from "../shared/api/client";
import { number, text, type Row } from "../shared/api/rows";
import { conditions, quoted } from "../shared/filter/filter";
import { spanConditions } from "../shared/filter/spans";
import { bucketSeconds, whereIn } from "../shared/filter/statement";
import type { Time } from "../shared/state/url";
import { BUCKETS, GROUPS_MAX } from "./failures";

const OCCURRENCES_MAX = 20;

/** A table with exceptions, and SQL for their parts. */
interface Source {
  table: string;
  filter: (filter: string) => string[];
  condition: string;
  type: string;
  message: string;
  stack: string;
  fingerprint: string;
  count: string;
}

const attribute = (name: string) => `\`attribute.${name}\``;
/** The start of a message, in which words with a digit (numbers, IDs, times) are masked. */
const masked = (message: string) =>
  `replaceRegexpAll(extract(${message}, '^[^\\\\n]{0,200}'), '[\\\\w.:+-]*\\\\d[\\\\w.:+-]*', '<*>')`;
const either = (first: string, second: string) => `if(${first} != '', ${first}, ${second})`;

/** A frame with `at`, as from Java, .NET and Node.js. The text index needs its indentation spelled out. */
const FRAME = "(?:\\n\\tat |\\n\\t\\tat |\\n at |\\n\\s*  at |\\n\\s* \\tat )\\S";
/** Stack traces that programs print: Python's, those, and Go's. Few bodies have several lines to match. */
const PRINTED = `body LIKE '%Traceback (most recent call last)%'
  OR position(body, '\\n') > 0 AND body REGEXP ${quoted(`${FRAME}|\\ngoroutine \\d+ \\[`)}`;
/** A printed line such as `KeyError: 'price'`. */
const HEADLINE = "(?m)^(?:.* )?((?:[\\w$]+\\.)*\\w*(?:Error|Exception)|panic): ";
const lastMatch = (pattern: string) => `extractAll(body, ${quoted(pattern)})[-1]`;

const inEvent = (name: string) =>
  `JSONExtractString(arrayFirst(event -> JSONExtractString(event, 'name') = 'exception',
  JSONExtractArrayRaw(events)), 'attributes', 'exception.${name}')`;

const SOURCES: Source[] = [
  {
    table: "logs",
    filter: (filter) => conditions(filter, "logs"),
    condition: `(exist(${attribute("exception.type")}) OR exist(${attribute("exception.stacktrace")})
  OR ${PRINTED})`,
    type: either(attribute("exception.type"), lastMatch(HEADLINE)),
    message: either(
      attribute("exception.message"),
      either(lastMatch(`${HEADLINE.replace("((", "(?:(")}(.*)`), "body"),
    ),
    stack: either(attribute("exception.stacktrace"), "body"),
    fingerprint: attribute("sentry.fingerprint"),
    // An event that was sent again to another node has a second row.
    count: `countIf(NOT exist(${attribute("sentry.event_id")})) + UniqExact(${attribute("sentry.event_id")})`,
  },
  {
    table: "spans",
    filter: spanConditions,
    condition: `events LIKE '%"exception.%'`,
    type: inEvent("type"),
    message: inEvent("message"),
    stack: inEvent("stacktrace"),
    fingerprint: "''",
    // Every span that an exception passes through records it.
    count: "Uniq(trace_id)",
  },
];

/** Identifies a group: by Sentry's fingerprint, or else by the type and the message without its numbers. */
function groupKey({ table, type, message, fingerprint }: Source): string {
  const likeness = either(fingerprint, `concat(${type}, ':', ${masked(message)})`);
  return `concat('${table}:', auto_service, ':', ${likeness})`;
}

function from(source: Source, time: Time, filter: string, ...more: string[]): string {
  const all = [...source.filter(filter), source.condition, ...more];
  return `FROM ${source.table} ${whereIn("requests", time, "", ...all)}`;
}

export interface ExceptionGroup {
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
    `SELECT group_key, any(origin) AS service, any(kind) AS type, argMax(said, last) AS message,
  sum(found) AS occurrences, min(first) AS earliest, max(last) AS latest, groupArray(t) AS buckets,
  groupArray(found) AS counts
FROM (SELECT ${groupKey(source)} AS group_key, time(time, ${width}) AS t, any(auto_service) AS origin,
  any(${source.type}) AS kind, any(substring(${source.message}, 1, 300)) AS said, ${source.count} AS found,
  min(time) AS first, max(time) AS last ${from(source, time, filter)} GROUP BY group_key, t)
GROUP BY group_key ORDER BY occurrences DESC LIMIT ${GROUPS_MAX}`;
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
  return { times, counts, groups };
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
    message: text(row, "message").split("\n")[0]!,
    count: number(row, "occurrences"),
    first: number(row, "earliest"),
    last: number(row, "latest"),
    counts,
  };
}

/** The latest exceptions of a group. */
export function occurrencesStatement(key: string, time: Time, filter: string): string {
  const source = SOURCES.find(({ table }) => key.startsWith(`${table}:`)) ?? SOURCES[0]!;
  return `SELECT end_time, trace_id, host AS machine, ${source.message} AS message,
  ${source.stack} AS stack
${from(source, time, filter, `${groupKey(source)} = ${quoted(key)}`)}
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

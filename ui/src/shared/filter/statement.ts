/** SQL fragments shared by all pages. See docs/sql.md for the language. */

import { number, type Query, type QueryResult, type Row } from "../api/rows";
import { startUnit, type Time } from "../state/url";
import { compile, conditions, type Scope } from "./filter";
import { spanConditions } from "./spans";

/** The minutes before this are in the rollups, so a query that ends here reads no raw rows. */
export const CLOSED = "time < closedUntil()";

/**
 * Builds a `WHERE` clause from the time range, the user's filter and extra conditions. Ranges of a day or
 * more leave out the open minute, which would cost more than all the rest.
 */
export const where = (time: Time, filter = "", ...more: string[]) =>
  whereIn("services", time, filter, ...more, ...closedIfLong(time));

const closedIfLong = (time: Time) => ("last" in time && time.last >= 86_400 ? [CLOSED] : []);

/** Like `where`, for an overview that can do without the open minute unless the range is short. */
export const whereClosed = (time: Time, filter: string, ...more: string[]) =>
  "last" in time && time.last >= 900
    ? whereIn("services", time, filter, ...more, CLOSED)
    : where(time, filter, ...more);

/** Like `where`, for lists of requests, spans or log records, in which free text searches more. */
export function whereIn(scope: Scope, time: Time, filter: string, ...more: string[]): string {
  const range = "last" in time ? since(time.last) : between(time);
  return `WHERE ${[range, ...filterConditions(filter, scope), ...more].join(" AND ")}`;
}

/** A range has at least one second. Otherwise it excludes its end, so that adjacent ones share no row. */
const between = ({ from, to }: Range) =>
  `time >= ${Math.floor(from)} AND time < ${Math.max(Math.ceil(to), Math.floor(from) + 1)}`;

export const filterConditions = (filter: string, scope: Scope) =>
  scope === "spans" ? spanConditions(filter) : conditions(filter, scope);

function since(last: number): string {
  const unit = startUnit(last);
  if (unit === 1) return `time > now() - ${last}`;
  return unit === 60
    ? `time >= toStartOfMinute(now() - ${last})`
    : `time >= toStartOfHour(now() - ${last}, 'UTC')`;
}

const LATEST_SECONDS = 3_600;

/** The end of a range, for what describes the present, such as instances that come and go. */
export const latest = (time: Time, secondsMax = LATEST_SECONDS): Time =>
  "last" in time
    ? { last: Math.min(time.last, secondsMax) }
    : { from: Math.max(time.from, time.to - secondsMax), to: time.to };

/** Like `where`, for the `latest` part of the range. */
export const whereLatest = (time: Time, filter: string, ...more: string[]) =>
  where(latest(time), filter, ...more, ...closedIfLong(time));

/** Columns that the metrics tables lack. */
const PER_REQUEST =
  /^`?(response_|request_(?!domain|type)|attribute|(trace|span|x_request)_id|client_port|user_agent|version)/;

const columns = (filter: string, scope: Scope = "services") =>
  compile(filter, scope).conditions.flatMap(({ any }) => any.map(({ column }) => column));

export const needsRequestLog = (filter: string, scope?: Scope) =>
  columns(filter, scope).some((column) => PER_REQUEST.test(column));

/** A query with such a filter reports the latency that clients measured. */
export const hasClientTag = (filter: string) => columns(filter).some((column) => /_0`?$/.test(column));

/** Columns that the rollups have for both sides of a call. */
const PER_EDGE =
  /^(auto_(service|environment|namespace)|pod_(cluster|ns|group|service)|region|unit|l7_protocol)/;

/** Whether a filter or these tags tell instances or endpoints apart, so that calls are read from raw rows. */
export const isFinerThanEdges = (filter: string, ...tags: string[]) =>
  [...columns(filter), ...tags].some((column) => !PER_EDGE.test(column));

/**
 * The terms by which ClickHouse skips other services. All rows that pass them must be read. Only the request
 * log has an index of clients.
 */
export function serviceTerms(filter: string, scope: Scope = "services"): string {
  const side = scope === "logs" || scope === "spans" ? "" : needsRequestLog(filter, scope) ? "(_1)?" : "_1";
  const pattern = new RegExp(`^(app_service|auto_(service|environment|namespace))${side}$`);
  return compile(filter, scope)
    .conditions.filter(({ any }) => any.every(({ column }) => pattern.test(column)))
    .map(({ text }) => text)
    .join(" ");
}

/** Whether `requests` has the clients' observations. A tag without a side also refers to the client there. */
export const listsClientSide = (filter: string) =>
  columns(filter, "requests").some(
    (column) => !PER_REQUEST.test(column) && !/^(endpoint|l7_|request_|server_port)|_1`?$/.test(column),
  );

/** The given table of request metrics, or a more detailed one if the filter needs it. */
export function source(table: string, filter: string): string {
  if (needsRequestLog(filter)) return "requests";
  return hasClientTag(filter) ? table.replace(/\bapplication\b/, "application_map") : table;
}

/**
 * The `source` of distinct tags in `whereClosed`. Closed minutes have the same ones as their seconds, in far
 * fewer rows, which matters if no rollup serves the query.
 */
export function distinctSource(time: Time, filter: string): string {
  const table = source("application", filter);
  return table !== "requests" && whereClosed(time, filter).includes(CLOSED) ? `\`${table}.1m\`` : table;
}

/** The rollups by instance lack these tags. */
export const hasClientOrEndpointTag = (filter: string) =>
  hasClientTag(filter) || columns(filter).some((column) => /^(endpoint|request_(domain|type))$/.test(column));

/** Reading the raw rows of this many requests takes ClickHouse some seconds. */
export const SCANNED_MAX = 4_000_000;

/** The number of requests in the closed part of a range. */
export async function countRequests(query: Query, time: Time, filter: string, table = "application") {
  const sql = `SELECT Sum(request) AS requests FROM ${table} ${whereClosed(time, filter)}`;
  return number((await query(sql)).rows[0], "requests");
}

const CALLS_BY_MINUTE = "`application_map.1m`";

/** What to tell the user about a statement on a `callsSource`. */
export const callsNotes = (sql: string) =>
  sql.includes(`FROM ${CALLS_BY_MINUTE}`)
    ? ["the last 30 seconds may be missing; a range of less than 15 minutes has them"]
    : [];

/**
 * The `source` of calls that are grouped by these tags. If no rollup has them and they are many, it is the
 * table by minute, which is up to 20 seconds behind. The node chooses that by itself from an hour on.
 */
export async function callsSource(query: Query, time: Time, filter: string, ...tags: string[]) {
  const readsSeconds =
    "last" in time &&
    time.last >= 900 &&
    time.last < 3_600 &&
    !needsRequestLog(filter) &&
    isFinerThanEdges(filter, ...tags);
  const isLarge =
    readsSeconds && (await countRequests(query, time, serviceTerms(filter, "requests"))) > SCANNED_MAX;
  return isLarge ? CALLS_BY_MINUTE : source("application_map", filter);
}

/** Positive if a `source` has pending requests. It is cheaper than their number. */
export const anyPending = (filter: string) => (needsRequestLog(filter) ? "0 * Sum(request)" : "Sum(pending)");

/** Peaks need every minute's rows, which longer ranges have too many of. */
const PEAK_SECONDS_MAX = 6 * 3_600;

/**
 * The peak number of pending requests in a `source`, or in long ranges their average over `width` seconds,
 * rounded up. The request log has only requests that ended.
 */
export function pendingIn(time: Time, filter: string, width = seconds(time)): string {
  if (needsRequestLog(filter)) return "0 * Sum(request)";
  return seconds(time) <= PEAK_SECONDS_MAX ? "Max(pending)" : `ceil(Sum(pending) / ${Math.ceil(width / 60)})`;
}

/** Requests that failed for any reason. Every page that shows "Errors" means these. */
export const ERRORS =
  "Sum(error) + Sum(timeout) AS failed, Sum(server_error) + Sum(timeout) AS server_failed";

const WIDTHS = [1, 2, 5, 10, 15, 30, 60, 120, 300, 600, 900, 1_800, 3_600, 7_200, 21_600, 43_200, 86_400];

export const seconds = (time: Time) => ("last" in time ? time.last : time.to - time.from);

/** Bucket width in seconds for a chart with at most `points` points. */
export function bucketSeconds(time: Time, points: number): number {
  const least = seconds(time) / points;
  return WIDTHS.find((width) => width >= least) ?? 86_400;
}

/** Like `bucketSeconds`, for a chart of many services, which needs the rollups and so whole minutes. */
export const fleetBucketSeconds = (time: Time, points: number) =>
  Math.max(bucketSeconds(time, points), startUnit(seconds(time)) === 1 ? 1 : 60);

/** Columns needed to compute rates. */
export const REQUESTS = "Sum(request) AS requests, min(time) AS first";

/** The columns for `withRatesByTime`. In narrow buckets, it does not matter when the data starts. */
export const bucketRequests = (width: number) =>
  `Sum(request) AS requests${width > 60 ? ", Time_interval AS observed" : ""}`;

/** The time that a result covers. Its rows are complete up to `to`, and some may reach up to `until`. */
export interface Range {
  from: number;
  to: number;
  until?: number;
}

/** The rollup job publishes a minute between these seconds after its end. */
const CLOSING_SECONDS = { least: 12, most: 30 };

/** The part of a range that this statement reads. */
export function rangeOf(sql: string, range: Range): Range {
  if (!sql.includes(CLOSED)) return range;
  const closed = (delay: number) => Math.floor(((range.until ?? range.to) - delay) / 60) * 60;
  return { from: range.from, to: closed(CLOSING_SECONDS.most), until: closed(CLOSING_SECONDS.least) };
}

/** The best guess at where a result's rows end. */
const endOf = ({ to, until = to }: Range) => (to + until) / 2;

/** A bucket has no rate while more of it than this may or may not have arrived. */
const UNCERTAIN_SHARE_MAX = 0.1;

/** Minimum window for a rate, so that a single request does not produce a spike. */
const RATE_SECONDS_MIN = 60;

/** A start this far into a range changes rates too little to be worth a query. */
const LATE_START_SHARE = 0.01;

const firstOf = ({ rows }: QueryResult) =>
  rows.reduce((least, row) => Math.min(least, Number(row.first)), Infinity);

/**
 * Runs a statement that selects `REQUESTS`, and moves `first` to the first request of any service, which it
 * has unless it `isFiltered`. Otherwise, the rate of a service that started late would depend on the others.
 * For other traffic than requests, name its `table` and `counter`.
 */
export async function queryRequests(
  query: Query,
  sql: string,
  time: Time,
  { from, to }: Range,
  { isFiltered = true, table = "application", counter = "request" } = {},
): Promise<QueryResult> {
  const answer = await query(sql);
  if (answer.rows.length === 0 || firstOf(answer) - from <= (to - from) * LATE_START_SHARE) return answer;
  // Metrics outlive single requests, so they do not tell when those start.
  if (answer.notes.some((note) => note.includes("retention.requests"))) return answer;
  const all = `SELECT Sum(${counter}) AS amount, min(time) AS first FROM ${table}`;
  const firstIn = async (time: Time, ...more: string[]) =>
    firstOf(await query(`${all} ${where(time, "", ...more)} HAVING amount > 0`));
  // Later minutes cannot have the first request, and the open one would cost more than all others.
  const isEarlier = `time < ${Math.floor(firstOf(answer) / 60) * 60 + 60}`;
  let first = Math.min(firstOf(answer), isFiltered ? await firstIn(time, isEarlier) : Infinity);
  // A range that is longer than the retention of minutes has only told the hour.
  const exact = first % 3_600 === 0 ? await firstIn({ from: first, to: first + 3_600 }) : Infinity;
  if (exact < Infinity) first = exact;
  return { ...answer, rows: answer.rows.map((row) => ({ ...row, first })) };
}

/**
 * Adds `rate`, the per-second rate of the column `of`. Agents may have started partway through the range, so
 * the window begins at the first row.
 */
export function withRates(answer: QueryResult, range: Range, of = "requests"): QueryResult {
  const [from, to] = [range.from, endOf(range)];
  const covered = Math.min(Math.max(to - Math.max(from, firstOf(answer)), RATE_SECONDS_MIN), to - from);
  return { ...answer, rows: answer.rows.map((row) => ({ ...row, rate: Number(row[of]) / covered })) };
}

/**
 * Adds `rate` to rows bucketed by `t`. The first and last buckets overlap the range only partly: they are
 * prorated, or dropped if the overlap is small or uncertain and other buckets have requests. A wide bucket
 * states the seconds that it has `observed`, which on a new system start with the first data.
 */
export function withRatesByTime(answer: QueryResult, range: Range): QueryResult {
  const [from, to, until] = [range.from, endOf(range), range.until ?? range.to];
  const times = [...new Set(answer.rows.map((row) => Number(row.t)))];
  const width = times.length > 1 ? times[1]! - times[0]! : to - from;
  const covered = (start: number) => Math.min(start + width, to) - Math.max(start, from);
  const uncertain = (start: number) => Math.min(start + width, until) - Math.max(start, range.to);
  const isMostlyCovered = ({ t }: Row) =>
    covered(Number(t)) >= width / 2 && uncertain(Number(t)) <= UNCERTAIN_SHARE_MAX * covered(Number(t));
  const hasRequests = answer.rows.some((row) => isMostlyCovered(row) && Number(row.requests) > 0);
  const divisor = ({ t, observed }: Row) => {
    const seconds = covered(Number(t));
    return observed ? Math.max(Number(observed), Math.min(seconds, RATE_SECONDS_MIN)) : seconds;
  };
  const rows = answer.rows
    .filter((row) => isMostlyCovered(row) || (!hasRequests && covered(Number(row.t)) >= RATE_SECONDS_MIN))
    .map((row) => ({ ...row, rate: Number(row.requests) / divisor(row) }));
  return { ...answer, rows };
}

/** Queries of the relation `requests`, and processing of their results. */

import { number, text, type Row } from "../shared/api/rows";
import { ERROR_STATUSES, quoted } from "../shared/filter/filter";
import { bucketSeconds, whereIn } from "../shared/filter/statement";
import type { Time } from "../shared/state/url";

/** A heat map selection. Every bound is optional. */
export interface Box {
  /** Unix seconds. */
  from?: number;
  to?: number;
  /** Microseconds. */
  least?: number;
  most?: number;
  onlyErrors?: boolean;
}

/** Row limit of the list, which is polled. */
export const ROWS_MAX = 500;
export const TIME_BUCKETS = 90;
const VALUES_MAX = 200;

export const ERRORS = `response_status_str IN (${ERROR_STATUSES.map(quoted).join(", ")})`;

/** Heat map bucket bounds in microseconds: four per decade, from 10 µs to three minutes. */
export const EDGES = Array.from({ length: 30 }, (_, at) => Math.round(10 ** (1 + at / 4)));

/** Encodes a selection as `1700000000-1700000060_1000-5000`: time range, then latency range or `errors`. */
export function boxText({ from, to, least, most, onlyErrors }: Box): string {
  const part = (low?: number, high?: number) => `${low ?? ""}-${high ?? ""}`;
  return `${part(from, to)}_${onlyErrors ? "errors" : part(least, most)}`;
}

/** Returns undefined for malformed input. */
export function parseBox(text: string): Box | undefined {
  const found = /^(\d*)-(\d*)_(?:(errors)|(\d*)-(\d*))$/.exec(text);
  if (!found || !/\d|e/.test(text)) return undefined;
  const [from, to, , least, most] = found.slice(1).map((part) => (part ? Number(part) : undefined));
  return { from, to, least, most, onlyErrors: Boolean(found[3]) };
}

/** WHERE conditions for a selection. */
export function boxConditions({ from, to, least, most, onlyErrors }: Box): string[] {
  return [
    // Like the heat map's columns, filter by the request's end time.
    from === undefined ? "" : `time >= ${from}`,
    to === undefined ? "" : `time < ${to}`,
    least === undefined ? "" : `response_duration >= ${least}`,
    most === undefined ? "" : `response_duration < ${most}`,
    onlyErrors ? ERRORS : "",
  ].filter(Boolean);
}

/** Lower bounds of the heat map's rows. A duration of 0 means that there was no response. */
export const LIMITS = [1, ...EDGES];

/** Requests by time and latency. */
export const heatStatement = (time: Time, filter: string) =>
  `SELECT time(time, ${bucketSeconds(time, TIME_BUCKETS)}, 1, 0) AS t,
  roundDown(response_duration, [0, ${LIMITS.join(", ")}]) AS bound, count() AS requests,
  countIf(${ERRORS}) AS errors
FROM requests ${whereIn("requests", time, filter)} GROUP BY t, bound ORDER BY t`;

export interface Heat {
  /** Column start times in Unix seconds, and the column width. */
  times: number[];
  width: number;
  /** Row bounds in microseconds; one more than the number of rows. */
  edges: number[];
  /** Request counts by column, then row. */
  counts: number[][];
  errors: number[];
}

/** Builds the heat map, trimming empty rows at the top and bottom. */
export function heat(rows: Row[]): Heat {
  const limits = [...LIMITS, 10 * EDGES.at(-1)!];
  const used = LIMITS.map((limit) => rows.some((row) => row.bound === limit && number(row, "requests") > 0));
  const first = Math.max(used.indexOf(true), 0);
  const last = Math.max(used.lastIndexOf(true), Math.min(first + 3, used.length - 1));
  const byTime = Map.groupBy(rows, (row) => number(row, "t"));
  const [times, columns] = [[...byTime.keys()], [...byTime.values()]];
  const sum = (rows: Row[], name: string) => rows.reduce((sum, row) => sum + number(row, name), 0);
  const count = (column: Row[], limit: number) =>
    sum(
      column.filter((row) => row.bound === limit),
      "requests",
    );
  return {
    times,
    width: times.length > 1 ? times[1]! - times[0]! : 60,
    edges: limits.slice(first, last + 2),
    counts: columns.map((column) => LIMITS.slice(first, last + 1).map((limit) => count(column, limit))),
    errors: columns.map((column) => sum(column, "errors")),
  };
}

/**
 * Selects the slowest requests, starting at the lowest bound that leaves at most `share` of them above it.
 */
export function slowest({ counts, edges }: Heat, share: number): Box {
  const sums = edges.slice(1).map((_, at) => counts.reduce((sum, column) => sum + column[at]!, 0));
  const all = sums.reduce((sum, count) => sum + count, 0);
  let above = 0;
  let at = sums.length;
  while (at > 1 && above + sums[at - 1]! <= all * share) above += sums[--at]!;
  // If the top row alone exceeds the share, select it anyway.
  return { least: edges[Math.min(at, sums.length - 1)] };
}

/** Maps the list's sortable columns to SQL columns. */
export const ORDERS: Record<string, string> = {
  time: "start_time",
  duration: "response_duration",
  code: "response_code",
  size: "response_length",
};

export function listStatement(
  time: Time,
  filter: string,
  box: Box | undefined,
  order: string,
  ...more: string[]
): string {
  const column = ORDERS[order.replace("-", "")] ?? "start_time";
  return `SELECT _id, start_time, auto_service_0 AS client, auto_service_1 AS server, host_1 AS host,
  l7_protocol_str AS protocol, request_type, request_domain, endpoint, request_resource,
  response_status_str AS status, response_code AS code, response_duration AS duration,
  response_length AS size, response_exception AS exception, response_result AS result,
  other_duration, other_status
FROM requests ${whereIn("requests", time, filter, ...(box ? boxConditions(box) : []), ...more)}
ORDER BY ${column} ${order.startsWith("-") || !order ? "DESC" : "ASC"} LIMIT ${ROWS_MAX}`;
}

export interface Request {
  id: string;
  /** Unix microseconds. */
  start: number;
  client: string;
  server: string;
  host: string;
  protocol: string;
  /** Method, verb or command. */
  type: string;
  /** Host or database. */
  domain: string;
  endpoint: string;
  /** Requested path, statement or name. */
  resource: string;
  status: string;
  code: number;
  /** Microseconds; null without a response. */
  duration: number | null;
  size: number | null;
  exception: string;
  result: string;
  /** How the other side observed the request, if it did. */
  other?: { duration: number | null; status: string };
}

export function request(row: Row): Request {
  const [type, resource] = [text(row, "request_type"), text(row, "request_resource")];
  return {
    id: text(row, "_id"),
    start: number(row, "start_time"),
    client: text(row, "client"),
    server: text(row, "server"),
    host: text(row, "host"),
    protocol: text(row, "protocol"),
    type,
    domain: text(row, "request_domain"),
    endpoint: text(row, "endpoint"),
    resource: resource || text(row, "endpoint"),
    status: text(row, "status"),
    code: number(row, "code"),
    duration: number(row, "duration") || null,
    size: number(row, "size") || null,
    exception: text(row, "exception"),
    result: text(row, "result"),
    other: row.other_status
      ? { duration: number(row, "other_duration") || null, status: text(row, "other_status") }
      : undefined,
  };
}

/** Display title of a request. SQL statements already start with their verb. */
export function requestTitle({ type, resource }: Pick<Request, "type" | "resource">): string {
  const hasPrefix = `${resource} `.toUpperCase().startsWith(`${type} `.toUpperCase());
  // These types only say how a statement was sent.
  return hasPrefix || (/^(QUERY|EXECUTE)$/.test(type) && resource) ? resource : `${type} ${resource}`.trim();
}

/** Dimensions for comparing a selection with the baseline: filter tag, label and SQL column. */
const DIMENSIONS = [
  { tag: "server", name: "Service", column: "auto_service_1" },
  { tag: "endpoint", name: "Endpoint", column: "endpoint" },
  { tag: "client", name: "Client", column: "auto_service_0" },
  { tag: "status", name: "Status", column: "response_status_str" },
  { tag: "code", name: "Code", column: "response_code" },
  { tag: "host_1", name: "Host", column: "host_1" },
  { tag: "pod_1", name: "Pod", column: "pod_1" },
  { tag: "ip_1", name: "Address", column: "ip_1" },
  { tag: "port", name: "Port", column: "server_port" },
  { tag: "protocol", name: "Protocol", column: "l7_protocol_str" },
] as const;

export type Dimension = (typeof DIMENSIONS)[number];

/** Skips status for an error selection, where it would differ trivially. */
export const dimensions = ({ onlyErrors }: Box) =>
  DIMENSIONS.filter(({ tag }) => !onlyErrors || tag !== "status");

export const dimensionStatement = ({ column }: Dimension, time: Time, filter: string, box: Box) =>
  `SELECT ${column} AS value, countIf(${boxConditions(box).join(" AND ")}) AS selected, count() AS every
FROM requests ${whereIn("requests", time, filter)}
GROUP BY value ORDER BY selected DESC LIMIT ${VALUES_MAX}`;

export interface Difference {
  dimension: Dimension;
  value: string;
  /** Fraction of selected requests with this value, and fraction of all other requests. */
  selected: number;
  rest: number;
}

/** Values that are overrepresented in the selection, largest difference first. */
export function differences(dimensions: Dimension[], answers: Row[][], most = 6): Difference[] {
  const found = answers.flatMap((rows, at) => {
    const sum = (name: string) => rows.reduce((sum, row) => sum + number(row, name), 0);
    const selected = sum("selected");
    const rest = sum("every") - selected;
    return rows.map((row) => ({
      dimension: dimensions[at]!,
      value: text(row, "value"),
      selected: number(row, "selected") / Math.max(selected, 1),
      rest: Math.max(number(row, "every") - number(row, "selected"), 0) / Math.max(rest, 1),
    }));
  });
  return found
    .filter(({ value, selected, rest }) => value && selected - rest >= 0.05)
    .sort((a, b) => b.selected - b.rest - (a.selected - a.rest))
    .slice(0, most);
}

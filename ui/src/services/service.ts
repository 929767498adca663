/** Queries and network statistics for the service page. */

import { requestTitle } from "../explorer/signals";
import { noteLimit, number, text, known, type Query, type Row } from "../shared/api/rows";
import { seriesQuery } from "../shared/charts/query";
import { quoted, term } from "../shared/filter/filter";
import {
  anyPending,
  bucketRequests,
  bucketSeconds,
  ERRORS,
  fleetBucketSeconds,
  pendingIn,
  queryRequests,
  rangeOf,
  REQUESTS,
  seconds,
  source,
  where,
  withRates,
  type Range,
} from "../shared/filter/statement";
import { amount, bytes, duration, percent } from "../shared/format";
import type { Time } from "../shared/state/url";
import { PERCENTILES } from "./services";

/** The values of the URL parameter `tab`, and their names. Evidence of incidents links to them. */
export const TABS = {
  endpoints: "Endpoints",
  instances: "Instances",
  dependencies: "Dependencies",
  network: "Network",
  logs: "Latest logs",
};
export type Tab = keyof typeof TABS;

export const parseTab = (text: string) => (Object.hasOwn(TABS, text) ? (text as Tab) : undefined);

export const LOG_LINES = 20;
const POINTS = 120;
/** From this range on, charts have whole minutes, which the rollups serve. */
const RAW_SECONDS_MAX = 3_600;
const ROWS_MAX = 200;
/** Pending requests are sampled once per minute. */
const PENDING_INTERVAL = 60;

const P99 = "Percentile(rrt, 0.99) AS p99";

/** Always true. It names a client tag, so that the query reports the clients' figures. */
const ANY_CLIENT = "auto_service_type_0 >= 0";

/** Requests and latency over time, for either the client or the server side. */
const timeSeriesStatement = (where: string, filter: string, bucket: number) =>
  `SELECT time(time, ${bucket}, 1, null) AS t, ${bucketRequests(bucket)}, Sum(client_error) AS client_errors,
  Sum(server_error) AS server_errors, Sum(timeout) AS timeouts, ${anyPending(filter)} AS waiting,
  ${PERCENTILES}, ${P99}
FROM ${source("application_map", filter)} ${where} GROUP BY t ORDER BY t`;

export function statements(name: string, time: Time, filter: string) {
  const own = (tag: string) => where(time, filter, `${tag} = ${quoted(name)}`);
  const figures = `${REQUESTS}, ${ERRORS},
  ${pendingIn(time, filter)} AS waiting, ${PERCENTILES}, ${P99}`;
  const [byServer, byPair] = [source("application", filter), source("application_map", filter)];
  const busiest = `HAVING requests > 0 OR waiting > 0 ORDER BY requests DESC LIMIT ${ROWS_MAX}`;
  const bucket = (seconds(time) < RAW_SECONDS_MAX ? bucketSeconds : fleetBucketSeconds)(time, POINTS);
  const pendingBucket = Math.max(bucket, PENDING_INTERVAL);
  return {
    served: timeSeriesStatement(own("auto_service_1"), filter, bucket),
    // A client's raw rows are spread over all its servers.
    sent: timeSeriesStatement(own("auto_service_0"), filter, fleetBucketSeconds(time, POINTS)),
    callerLatency: `SELECT time(time, ${fleetBucketSeconds(time, POINTS)}, 1, null) AS t, ${PERCENTILES}
FROM ${byPair} ${own("auto_service_1")} AND ${ANY_CLIENT} GROUP BY t ORDER BY t`,
    pending: `SELECT time(time, ${pendingBucket}, 1, 0) AS t,
  ${pendingIn(time, filter, pendingBucket)} AS waiting
FROM ${byServer} ${own("auto_service_1")} GROUP BY t ORDER BY t`,
    callers: `SELECT auto_service_0 AS caller, ${figures}
FROM ${byPair} ${own("auto_service_1")} GROUP BY caller ${busiest}`,
    callees: `SELECT auto_service_1 AS callee, ${figures}
FROM ${byPair} ${own("auto_service_0")} GROUP BY callee ${busiest}`,
    endpoints: `SELECT endpoint, request_type, ${figures}
FROM ${byServer} ${own("auto_service_1")} GROUP BY endpoint, request_type ${busiest}`,
    instances: `SELECT host_1 AS machine, pod_1 AS pod_name, container_1 AS container_name, ip_1 AS address,
  server_port, Any(auto_instance_1) AS name,
  if(auto_instance_type_1 = 'app_instance', auto_instance_id_1, 0) AS reported, ${figures}
FROM ${byServer} ${own("auto_service_1")}
GROUP BY machine, pod_name, container_name, address, server_port, reported ${busiest}`,
    network: `SELECT Sum(byte) AS bytes, min(time) AS first, Sum(new_flow) AS connections,
  Avg(rtt) AS rtt, Avg(retrans_ratio) AS retransmitted, Sum(syn_timeout) AS failed,
  Sum(client_reset) AS client_resets, Sum(server_reset) AS server_resets
FROM network ${where(time, "", `auto_service = ${quoted(name)}`)}`,
  };
}

/** Names a row of `endpoints` with its method. A type that the name leaves out is shown beside it. */
export function endpointRow(row: Row): Row {
  const [type, path] = [text(row, "request_type"), text(row, "endpoint")];
  const endpoint = requestTitle({ type, resource: path });
  return {
    endpoint,
    beside: endpoint.toUpperCase().startsWith(type.toUpperCase()) ? "" : type,
    terms: `${term("endpoint", path)} ${type && term("method", type)}`.trim(),
  };
}

/** Runs one of the `statements` for a table, and adds the rates. */
export async function loadFigures(query: Query, sql: string, time: Time, whole: Range) {
  const range = rangeOf(sql, whole);
  return withRates(noteLimit(await queryRequests(query, sql, time, range), ROWS_MAX, "busiest"), range);
}

/** The same for the statement `network`. */
export async function loadNetwork(query: Query, sql: string, time: Time, whole: Range) {
  const [range, source] = [rangeOf(sql, whole), { table: "network", counter: "byte" }];
  return withRates(await queryRequests(query, sql, time, range, source), range, "bytes");
}

/** What the page's charts show, for dashboards and alerts. */
export function chartQueries(name: string, filter: string, isServer: boolean) {
  const own = `auto_service_${isServer ? 1 : 0} = ${quoted(name)}`;
  const of = (metrics: string, ...more: string[]) =>
    seriesQuery({ metrics, table: source("application_map", filter), filter, more: [own, ...more] });
  const latency = "Percentile(rrt, 0.95) AS p95, Percentile(rrt, 0.5) AS p50";
  return {
    requests: of("Avg(request) AS requests"),
    errors: of(`(Sum(server_error) + Sum(timeout)) / Sum(request) AS server_errors,
  Sum(client_error) / Sum(request) AS client_errors`),
    latency: of(`${latency}, ${P99}`),
    callerLatency: of(latency, ANY_CLIENT),
    pending: of("Max(pending) AS waiting"),
  };
}

/** Converts rows by `t` to the lines of a chart. */
export const lines =
  (...all: { name: string; color?: string; of: (row: Row) => number | null }[]) =>
  ({ rows }: { rows: Row[] }) => ({
    times: rows.map((row) => number(row, "t")),
    series: all.map(({ of, ...series }) => ({ ...series, values: rows.map(of) })),
  });

const share = (row: Row, errors: number) => errors / Math.max(number(row, "requests"), 1);

/** For rows with the columns of `ERRORS`. */
export const errorShare = (row: Row) => share(row, number(row, "failed"));

/** A service's instance is a listening socket, because its worker processes and their IDs come and go. */
export function instance(row: Row): { instance: string; host: string; filter: string } {
  const [host = "", pod, container, ip = "", port = ""] = [
    "machine",
    "pod_name",
    "container_name",
    "address",
    "server_port",
  ].map((name) => text(row, name));
  // Spans name their instance, and often have no address.
  const reported = number(row, "reported") ? text(row, "name") : "";
  if (reported) return { instance: reported, host, filter: term("auto_instance_1", reported) };
  if (ip === "::" && !host)
    return { instance: pod || "(unknown)", host, filter: pod ? term("pod_1", pod) : "" };
  const address = port === "0" ? "Unix socket" : ip.includes(":") ? `[${ip}]:${port}` : `${ip}:${port}`;
  const place = pod ? term("pod_1", pod) : host && term("host_1", host);
  return {
    instance: pod || container || address,
    host: pod || container ? `${address} ${host}` : host,
    filter: [place, port === "0" ? "" : term("ip_1", ip), term("port", port)].filter(Boolean).join(" "),
  };
}

export const serverErrors = (row: Row) => share(row, number(row, "server_errors") + number(row, "timeouts"));
export const clientErrors = (row: Row) => share(row, number(row, "client_errors"));

/** TCP statistics, labeled for readers who are not TCP experts. */
export function networkStats(row: Row | undefined) {
  const connections = Math.max(number(row, "connections"), 1);
  const count = (name: string, column: string, title: string) => ({
    name,
    title,
    value: amount(number(row, column)),
    isBad: number(row, column) / connections >= 0.01,
  });
  return [
    { name: "Traffic", title: "Bytes per second", value: `${bytes(known(row, "rate"))}/s`, isBad: false },
    { name: "New connections", title: "", value: amount(number(row, "connections")), isBad: false },
    {
      name: "Connect time",
      title: "Mean TCP handshake time",
      value: duration(known(row, "rtt")),
      isBad: false,
    },
    {
      name: "Retransmissions",
      title: "Share of packets that were retransmitted",
      value: percent(known(row, "retransmitted")),
      isBad: number(row, "retransmitted") >= 0.01,
    },
    count("Connect timeouts", "failed", "Connection attempts that got no response"),
    count("Client resets", "client_resets", "Connections reset by the client"),
    count("Refused or reset", "server_resets", "Connections that the server refused or reset"),
  ];
}

/** Queries and network statistics for the service page. */

import { amount, bytes, duration, percent } from "../format";
import type { Time } from "../state/url";
import type { Row } from "./client";
import { quoted } from "./filter";
import { latencyTable, known, number, PERCENTILES } from "./services";
import { bucketSeconds, REQUESTS, where } from "./statement";

const POINTS = 120;
const ROWS_MAX = 200;
/** Pending requests are sampled once per minute. */
const PENDING_INTERVAL = 60;

/** Time series queries for requests and latency, for either the client or the server side. */
function timeSeriesQueries(
  where: string,
  table: string,
  bucket: number,
): { timeSeries: string; latency: string } {
  return {
    timeSeries: `SELECT time(time, ${bucket}, 1, 0) AS t, Sum(request) AS requests,
  Sum(client_error) AS client_errors, Sum(server_error) AS server_errors, Sum(timeout) AS timeouts
FROM application_map ${where} GROUP BY t ORDER BY t`,
    latency: `SELECT time(time, ${bucket}, 1, null) AS t, Sum(request) AS requests, ${PERCENTILES}
FROM ${table} ${where} GROUP BY t ORDER BY t`,
  };
}

export function statements(name: string, time: Time, filter: string) {
  const own = (tag: string) => where(time, filter, `${tag} = ${quoted(name)}`);
  const figures = `${REQUESTS}, Sum(error) AS errors, Max(pending) AS waiting, Avg(rrt) AS delay`;
  const busiest = `HAVING requests > 0 OR waiting > 0 ORDER BY requests DESC LIMIT ${ROWS_MAX}`;
  // One-minute buckets would be read from the minute table, which lags by up to 20 seconds.
  const soon = "last" in time && time.last <= 3_600 ? "`application.1s`" : "application";
  const [table, bucket] = [latencyTable(time), bucketSeconds(time, POINTS)];
  return {
    served: timeSeriesQueries(own("auto_service_1"), table, bucket),
    sent: timeSeriesQueries(own("auto_service_0"), table, bucket),
    pending: `SELECT time(time, ${Math.max(bucket, PENDING_INTERVAL)}, 1, 0) AS t, Max(pending) AS waiting
FROM ${soon} ${own("auto_service")} GROUP BY t ORDER BY t`,
    callers: `SELECT auto_service_0 AS caller, ${figures}
FROM application_map ${own("auto_service_1")} GROUP BY caller ${busiest}`,
    callees: `SELECT auto_service_1 AS callee, ${figures}
FROM application_map ${own("auto_service_0")} GROUP BY callee ${busiest}`,
    endpoints: `SELECT endpoint, ${figures}
FROM application ${own("auto_service")} GROUP BY endpoint ${busiest}`,
    instances: `SELECT auto_instance AS instance, host, ${figures}
FROM application ${own("auto_service")} GROUP BY instance, host ${busiest}`,
    network: `SELECT Avg(byte) AS bytes, Sum(new_flow) AS connections, Avg(rtt) AS rtt,
  Avg(retrans_ratio) AS retransmitted, Sum(syn_timeout) AS failed, Sum(client_reset) AS client_resets,
  Sum(server_reset) AS server_resets
FROM network ${own("auto_service")}`,
  };
}

const share = (row: Row, errors: number) => errors / Math.max(number(row, "requests"), 1);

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
    { name: "Traffic", title: "Bytes per second", value: `${bytes(known(row, "bytes"))}/s`, isBad: false },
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
    count("Failed connections", "failed", "Connections that were never established"),
    count("Client resets", "client_resets", "Connections reset by the client"),
    count("Server resets", "server_resets", "Connections reset by the server"),
  ];
}

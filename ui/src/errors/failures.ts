/** Queries for failed requests. They read single requests, or the rollups if there are too many. */

import { ERRORS } from "../explorer/signals";
import { noteLimit, number, type Query, type Row } from "../shared/api/rows";
import { seriesQuery } from "../shared/charts/query";
import {
  bucketSeconds,
  countRequests,
  listsClientSide,
  isFinerThanEdges,
  needsRequestLog,
  SCANNED_MAX,
  seconds,
  serviceTerms,
  where,
  whereIn,
} from "../shared/filter/statement";
import { startUnit, type Time } from "../shared/state/url";

const GROUPS_MAX = 100;
/** This also applies to the page's exceptions. */
export const BUCKETS = 60;

const TOTALS =
  "Sum(server_error) AS server_errors, Sum(timeout) AS timeouts, Sum(client_error) AS client_errors";
const STATUSES = { server_errors: "server error", timeouts: "timeout", client_errors: "client error" };

type Table = "requests" | "application" | "application_map";

async function tableFor(query: Query, time: Time, filter: string): Promise<Table> {
  const hasRollup = !needsRequestLog(filter, "requests") && !isFinerThanEdges(filter);
  if (!hasRollup || (await countRequests(query, time, serviceTerms(filter, "requests"))) <= SCANNED_MAX)
    return "requests";
  // Like the request log, this has the calls of either side.
  return listsClientSide(filter) ? "application_map" : "application";
}

const from = (table: Table, time: Time, filter: string) =>
  `FROM ${table} ${table === "requests" ? whereIn("requests", time, filter, ERRORS) : where(time, filter)}`;

/** Failures by server and status. With `hasDetails`, rows also have a method, code, message and time. */
export async function loadFailures(query: Query, time: Time, filter: string) {
  const table = await tableFor(query, time, filter);
  const run = async (sql: string) => noteLimit(await query(sql), GROUPS_MAX, "groups with the most failures");
  if (table !== "requests") {
    // No rollup has both clients and endpoints.
    const endpoint = table === "application" ? ", request_type, endpoint" : "";
    const sql = `SELECT auto_service_1 AS server${endpoint}, Sum(error) + Sum(timeout) AS failed,
  ${TOTALS}
${from(table, time, filter)}
GROUP BY server${endpoint} HAVING failed > 0 ORDER BY failed DESC LIMIT ${GROUPS_MAX}`;
    const result = await run(sql);
    return { ...result, rows: result.rows.flatMap(byStatus), sql, hasDetails: false };
  }
  const sql = `SELECT auto_service_1 AS server, request_type, endpoint, response_status_str AS status,
  response_code AS code, any(response_exception) AS message, Sum(request) AS failed, max(time) AS last
${from(table, time, filter)}
GROUP BY server, request_type, endpoint, status, code ORDER BY failed DESC LIMIT ${GROUPS_MAX}`;
  return { ...(await run(sql)), sql, hasDetails: true };
}

const byStatus = (row: Row): Row[] =>
  Object.entries(STATUSES)
    .map(([column, status]) => ({ ...row, status, failed: number(row, column) }))
    .filter(({ failed }) => failed > 0);

export async function loadFailureSeries(query: Query, time: Time, filter: string) {
  const table = await tableFor(query, time, filter);
  const widthMin = table === "requests" ? 1 : Math.max(startUnit(seconds(time)), 60);
  const width = Math.max(bucketSeconds(time, BUCKETS), widthMin);
  const result = await query(`SELECT time(time, ${width}, 1, 0) AS t, ${TOTALS}
${from(table, time, filter)} GROUP BY t ORDER BY t`);
  return { ...result, table };
}

/** What the chart shows, for dashboards and alerts. */
export const failureQuery = (filter: string, table: Table = "requests") =>
  seriesQuery({
    metrics: TOTALS,
    table,
    filter,
    scope: "requests",
    more: table === "requests" ? [ERRORS] : [],
  });

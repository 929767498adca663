/** Loads the heat map and the list at a cost that follows what they show, not the number of requests. */

import { number, type QueryResult, type Row } from "../shared/api/rows";
import { bucketSeconds, needsRequestLog, source, whereClosed } from "../shared/filter/statement";
import type { Time } from "../shared/state/url";
import {
  EDGES,
  heat,
  heatStatement,
  LIMITS,
  listStatement,
  ROWS_MAX,
  TIME_BUCKETS,
  type Box,
} from "./requests";

type Query = (sql: string) => Promise<QueryResult>;

/** Reading this many single requests takes ClickHouse about 0.2 s. */
const SCANNED_MAX = 500_000;
/** The list first looks this far back, which includes the time until requests are stored. */
const RECENT_SECONDS = 20;

/** Draws the heat map from single requests, or from the rollups' histograms if there are too many. */
export async function loadHeat(query: Query, time: Time, filter: string) {
  const metrics = `FROM ${source("application", filter)} ${whereClosed(time, filter)}`;
  // The filter may have a tag that only the request log has. Any other failure recurs below.
  const total = needsRequestLog(filter, "requests")
    ? undefined
    : await query(`SELECT Sum(request) AS requests ${metrics}`).catch(() => undefined);
  const width = Math.max(bucketSeconds(time, TIME_BUCKETS), 60);
  const isEstimated = number(total?.rows[0], "requests") > SCANNED_MAX;
  const counts = EDGES.map((edge, at) => `CountUpTo(rrt, ${edge}) AS up_to_${at}`).join(", ");
  const sql = isEstimated
    ? `SELECT time(time, ${width}, 1, 0) AS t, Sum(error) + Sum(timeout) AS errors, ${counts}
${metrics} GROUP BY t ORDER BY t`
    : heatStatement(time, filter);
  const { rows } = await query(sql);
  return { sql, isEstimated, heat: heat(isEstimated ? rows.flatMap(cells) : rows) };
}

/** Turns a row of cumulative counts into rows like those of `heatStatement`. */
const cells = (row: Row): Row[] =>
  EDGES.map((_, at) => ({
    t: number(row, "t"),
    bound: LIMITS[at]!,
    requests: number(row, `up_to_${at}`) - number(row, `up_to_${at - 1}`),
    errors: at ? 0 : number(row, "errors"),
  }));

/** The result of `listStatement`. The latest requests are first looked for near the end of `range`. */
export async function loadList(
  query: Query,
  range: { from: number; to: number },
  ...list: [time: Time, filter: string, box: Box | undefined, order: string]
): Promise<QueryResult> {
  const [, , box, order] = list;
  const [from, to] = [Math.max(range.from, box?.from ?? 0), Math.min(range.to, box?.to ?? Infinity)];
  for (let seconds = RECENT_SECONDS; order === "-time" && 2 * seconds < to - from;) {
    const since = Math.floor(to - seconds);
    // No request ends before it starts, and only `time` lets ClickHouse skip rows.
    const result = await query(listStatement(...list, `time >= ${since}`, `start_time >= ${since}`));
    if (result.rows.length === ROWS_MAX) return result;
    seconds *= (4 * ROWS_MAX) / result.rows.length;
  }
  return query(listStatement(...list));
}

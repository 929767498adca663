/** Loads the latency heat map at a cost that follows what it shows, not the number of requests. */

import { number, type Row } from "../../shared/api/rows";
import {
  bucketSeconds,
  countRequests,
  isFinerThanEdges,
  listsClientSide,
  needsRequestLog,
  SCANNED_MAX,
  seconds,
  serviceTerms,
  source,
  whereClosed,
} from "../../shared/filter/statement";
import { startUnit } from "../../shared/state/url";
import type { Box } from "../box";
import { countOf, from, REQUESTS, SPANS, sqlOf, type Query, type Selection } from "../signals";

export const TIME_BUCKETS = 90;
/** Reading this many single requests takes ClickHouse about 0.2 s. */
const DRAWN_MAX = 500_000;

/** Heat map bucket bounds in microseconds: four per decade, from 10 µs to three minutes. */
export const EDGES = Array.from({ length: 30 }, (_, at) => Math.round(10 ** (1 + at / 4)));

/** Lower bounds of the heat map's rows. A duration of 0 means that there was no response. */
const LIMITS = [1, ...EDGES];

/** The store counts spans by minute and by these same bounds. */
const durationOf = ({ signal }: Selection) =>
  sqlOf(signal, signal === SPANS ? "duration_bucket" : "duration");

/** Rows by time and latency. The stored counts of spans have no weights. */
function heatStatement(selection: Selection) {
  const isWeighted = selection.signal === REQUESTS;
  return `SELECT time(time, ${bucketSeconds(selection.time, TIME_BUCKETS)}, 1, 0) AS t,
  roundDown(${durationOf(selection)}, [0, ${LIMITS.join(", ")}]) AS bound, ${countOf(isWeighted)} AS requests,
  ${countOf(isWeighted, selection.signal.errors)} AS errors
${from(selection)} GROUP BY t, bound ORDER BY t`;
}

/**
 * The table of histograms to draw from, if there are too many single requests to read, and the share of those
 * that pass the filter.
 */
async function histograms(query: Query, { signal, time, filter }: Selection) {
  if (signal !== REQUESTS || needsRequestLog(filter, "requests")) return undefined;
  // Like the list, this has the calls of either side.
  const calls = listsClientSide(filter) ? "application_map" : "application";
  const rollup = isFinerThanEdges(filter) ? source("application", filter) : calls;
  // The filter may have a tag that only the request log has, or select probes. Any other failure recurs.
  const matching = await countRequests(query, time, filter, rollup).catch(() => 0);
  if (!matching) return undefined;
  const servers = serviceTerms(filter, "requests");
  const scanned = servers === filter ? matching : await countRequests(query, time, servers);
  if (matching <= DRAWN_MAX && scanned <= SCANNED_MAX) return undefined;
  return { table: matching <= DRAWN_MAX ? calls : rollup, share: Math.min(matching / scanned, 1) };
}

/** Draws the heat map from single rows, or from histograms if there are too many requests. */
export async function loadHeat(query: Query, selection: Selection) {
  const { signal, time, filter } = selection;
  const { table, share } = (await histograms(query, selection)) ?? {};
  // Columns of half an hour would need a day's per-minute histograms of all services.
  const width = Math.max(bucketSeconds(time, TIME_BUCKETS), startUnit(seconds(time)), 60);
  const isEstimated = table !== undefined;
  const counts = EDGES.map((edge, at) => `CountUpTo(rrt, ${edge}) AS up_to_${at}`).join(", ");
  const sql = isEstimated
    ? `SELECT time(time, ${width}, 1, 0) AS t, Sum(error) + Sum(timeout) AS errors, ${counts}
FROM ${table} ${whereClosed(time, filter)} GROUP BY t ORDER BY t`
    : heatStatement(selection);
  const { rows } = await query(sql);
  const isClientSide = table !== "application" && listsClientSide(filter);
  const side = signal === REQUESTS ? `${isClientSide ? "client" : "server"} side` : "";
  return { sql, side, isEstimated, share, heat: heat(isEstimated ? rows.flatMap(cells) : rows) };
}

/** Turns a row of cumulative counts into rows like those of `heatStatement`. */
const cells = (row: Row): Row[] =>
  EDGES.map((_, at) => ({
    t: number(row, "t"),
    bound: LIMITS[at]!,
    requests: number(row, `up_to_${at}`) - number(row, `up_to_${at - 1}`),
    errors: at ? 0 : number(row, "errors"),
  }));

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

/** Limits the range that a page reads unasked, if no rollup or index serves its filter or grouping. */

import { number, type Query } from "../api/rows";
import type { Time } from "../state/url";
import { compile, type Comparison, type Scope } from "./filter";
import {
  hasClientTag,
  isFinerThanEdges,
  latest,
  needsRequestLog,
  SCANNED_MAX,
  seconds,
  serviceTerms,
  whereIn,
} from "./statement";

/** Both sides store a row. */
const ROWS_MAX = 2 * SCANNED_MAX;
/** The rate of rows is taken from the end of the range or, if that is empty, from its middle. */
const SAMPLE_SECONDS = 300;
const PARTS = [7 * 86_400, 86_400, 6 * 3_600, 3_600, 900];
/**
 * The shortest part of each table. The request log is sorted in periods of five minutes, and shorter ranges
 * of calls would be read by the second.
 */
const PART_SECONDS_MIN = { l7_flow_log: 300, "`application_map.1m`": 900 };

const SLOW_MICROS = 100_000;

/** Whether a comparison selects an ID, or failed or slow requests. Indexes then skip most others. */
const isRare = ({ column, operator, value }: Comparison) =>
  (/^(trace_id|x_request_id(_[01])?)$/.test(column) && operator === "=") ||
  (column === "response_status_str" && operator === "=" && value !== "normal") ||
  (column === "response_code" && /^(class|=|>=?)$/.test(operator) && Number(value) >= 400) ||
  (column === "response_duration" && operator.startsWith(">") && Number(value) >= SLOW_MICROS);

/** What a page reads. */
export interface Scan {
  time: Time;
  filter: string;
  scope?: Scope;
  /** The tag by which it groups clients and servers, if it does. */
  pairs?: string;
}

function scannedTable({ filter, scope = "services", pairs }: Scan) {
  if (scope === "logs" || scope === "spans") return undefined;
  if (needsRequestLog(filter, scope)) {
    return compile(filter, scope).conditions.some((it) => !it.isNegated && it.any.every(isRare))
      ? undefined
      : "l7_flow_log";
  }
  const isRaw = pairs ? isFinerThanEdges(filter, pairs) : hasClientTag(filter) && isFinerThanEdges(filter);
  return isRaw ? "`application_map.1m`" : undefined;
}

/** The latest part of the range that has few enough rows to read; undefined if all of it has. */
export async function scannedPart(query: Query, scan: Scan, now: number): Promise<Time | undefined> {
  const time = "last" in scan.time ? scan.time : { ...scan.time, to: Math.min(scan.time.to, now) };
  const table = scannedTable(scan);
  if (!table || seconds(time) <= 2 * PART_SECONDS_MIN[table]) return undefined;
  const count = async (to: number) => {
    const sample = { from: to - SAMPLE_SECONDS, to };
    // Naming the observation point selects the rows of all sides.
    const where = whereIn(
      scan.scope ?? "services",
      sample,
      serviceTerms(scan.filter, scan.scope),
      "observation_point >= 0",
    );
    return number((await query(`SELECT count() AS stored FROM ${table} ${where}`)).rows[0], "stored");
  };
  const end = "last" in time ? now : time.to;
  const affordable =
    (SAMPLE_SECONDS * ROWS_MAX) / ((await count(end)) || (await count(end - seconds(time) / 2)));
  if (seconds(time) <= affordable) return undefined;
  return latest(time, PARTS.find((part) => part <= affordable) ?? PART_SECONDS_MIN[table]);
}

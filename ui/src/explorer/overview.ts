/** The chart above the list: a latency heat map of requests or spans, or the volume of logs by level. */

import { number, type Row } from "../shared/api/rows";
import { seriesQuery } from "../shared/charts/query";
import { bucketSeconds, filterConditions } from "../shared/filter/statement";
import { loadHeat, TIME_BUCKETS, type Heat } from "./heat/heat";
import { from, LOGS, sqlOf, type Query, type Selection } from "./signals";

export interface Overview {
  selection: Selection;
  range: { from: number; to: number };
  /** The buckets, and the number of rows in each. */
  times: number[];
  width: number;
  totals: number[];
  heat?: Heat;
  /** Whether the heat map is drawn from histograms. */
  isEstimated?: boolean;
  /** If so, the share of the rows that a query reads that pass the filter. */
  share?: number;
  /** Whose latencies the heat map of requests has. */
  side?: string;
  volume?: Row[];
}

const VOLUME = `countIf(${LOGS.errors}) AS errors, countIf(level = 4) AS warnings,
  countIf(level < 4) AS others`;

/** What a dashboard panel or an alert starts from. */
export const overviewQuery = ({ signal, filter, more = [] }: Selection) =>
  seriesQuery({
    metrics: signal === LOGS ? VOLUME : `Percentile(${sqlOf(signal, "duration")}, 0.95) AS p95`,
    table: signal.name,
    more: [...filterConditions(filter, signal.name), ...more],
  });

export async function loadOverview(
  query: Query,
  selection: Selection,
  range: Overview["range"],
): Promise<Overview> {
  if (selection.signal !== LOGS) {
    const loaded = await loadHeat(query, selection);
    const { times, width, counts, errors } = loaded.heat;
    // A timeout has no latency.
    const totals = counts.map((column, at) =>
      Math.max(
        column.reduce((sum, count) => sum + count, 0),
        errors[at]!,
      ),
    );
    return { ...loaded, selection, range, times, width, totals };
  }
  const width = bucketSeconds(selection.time, TIME_BUCKETS);
  const sql = `SELECT time(time, ${width}, 1, 0) AS t, ${VOLUME}
${from(selection)} GROUP BY t ORDER BY t`;
  const { rows } = await query(sql);
  const totals = rows.map((row) => number(row, "errors") + number(row, "warnings") + number(row, "others"));
  return { selection, range, times: rows.map((row) => number(row, "t")), width, totals, volume: rows };
}

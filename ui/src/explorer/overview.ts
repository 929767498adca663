/** The chart above the list: a latency heat map of requests or spans, or the volume of logs by level. */

import { number, type Row } from "../shared/api/rows";
import { seriesQuery } from "../shared/charts/query";
import { bucketSeconds, filterConditions, SCANNED_MAX, serviceTerms } from "../shared/filter/statement";
import type { Time } from "../shared/state/url";
import { COUNTED_MIN } from "./analysis/facets";
import { loadHeat, TIME_BUCKETS, type Heat } from "./heat/heat";
import { from, LOGS, SPANS, sqlOf, type Query, type Selection } from "./signals";

export interface Overview {
  selection: Selection;
  range: { from: number; to: number };
  /** The part of the selection's time that the heat map has, if not all. `range` is then that part. */
  part?: Time;
  /** The buckets, and the number of rows in each. */
  times: number[];
  width: number;
  totals: number[];
  heat?: Heat;
  /** Whether the heat map is drawn from histograms. */
  isEstimated?: boolean;
  /** If a query has to read many rows, the share of them that pass the filter. */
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

/** The `share` of logs or spans, which the store has counted by service. */
async function shareOf(query: Query, { signal, time, filter }: Selection, totals: number[]) {
  const matching = totals.reduce((sum, total) => sum + total, 0);
  const services = serviceTerms(filter, signal.name);
  if (services === filter || matching <= COUNTED_MIN) return undefined;
  const { rows } = await query(`SELECT count() AS stored ${from({ signal, time, filter: services })}`);
  const stored = number(rows[0], "stored");
  return stored > SCANNED_MAX ? Math.min(matching / stored, 1) : undefined;
}

export async function loadOverview(
  query: Query,
  selection: Selection,
  range: Overview["range"],
  part?: Time,
): Promise<Overview> {
  if (selection.signal !== LOGS) {
    const loaded = await loadHeat(query, { ...selection, time: part ?? selection.time });
    const { times, width, counts, errors } = loaded.heat;
    // A timeout has no latency.
    const totals = counts.map((column, at) =>
      Math.max(
        column.reduce((sum, count) => sum + count, 0),
        errors[at]!,
      ),
    );
    const share = selection.signal === SPANS ? await shareOf(query, selection, totals) : loaded.share;
    return { ...loaded, selection, range, part, times, width, totals, share };
  }
  const width = bucketSeconds(selection.time, TIME_BUCKETS);
  const sql = `SELECT time(time, ${width}, 1, 0) AS t, ${VOLUME}
${from(selection)} GROUP BY t ORDER BY t`;
  const { rows } = await query(sql);
  const totals = rows.map((row) => number(row, "errors") + number(row, "warnings") + number(row, "others"));
  const [times, share] = [rows.map((row) => number(row, "t")), await shareOf(query, selection, totals)];
  return { selection, range, times, width, totals, share, volume: rows };
}

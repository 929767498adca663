/** The most frequent values of some fields, with their counts. */

import type { Time } from "../../shared/state/url";
import { column } from "../../shared/filter/filter";
import { cellsOf } from "../fields";
import { countOf, from, LOGS, REQUESTS, sqlOf, type Query, type Selection } from "../signals";

export const VALUES_MAX = 20;
/** Counting this many rows takes ClickHouse about 0.1 s. */
const COUNTED_MAX = 100_000;
/** However many other rows must be read to find them. */
export const COUNTED_MIN = 2_000;

export interface Facet {
  tag: string;
  /** One more than `VALUES_MAX` if there are more. */
  values: { value: string; count: number }[];
}

/** The latest part of a chart's range that has few enough rows to count; undefined if all of it has. */
export function countedPart(
  { times, width, totals, share = 1 }: { times: number[]; width: number; totals: number[]; share?: number },
  range: { from: number; to: number },
): { from: number; to: number } | undefined {
  let [left, to] = [Math.max(COUNTED_MAX * share, COUNTED_MIN), 0];
  for (let at = times.length - 1; at >= 0; at--) {
    const [start, end, total] = [times[at]!, Math.min(times[at]! + width, range.to), totals[at]!];
    if (!total || start >= end || end <= range.from) continue;
    to ||= Math.ceil(end);
    if (total > left) return { from: Math.floor(end - ((end - start) * left) / total), to };
    left -= total;
  }
  return undefined;
}

/** Groups by all fields at once, which compares IDs, and only then adds up each field's names. */
function statement(selection: Selection, tags: string[]): string {
  const fields = tags.map((tag, at) => `${sqlOf(selection.signal, tag)} AS field_${at}`);
  const pairs = tags.map((_, at) => `concat('${at} ', toString(field_${at}))`);
  return `SELECT arrayJoin([${pairs.join(", ")}]) AS pair, sum(found) AS total
FROM (SELECT ${fields.join(", ")}, ${countOf(selection.signal !== LOGS)} AS found ${from(selection)}
  GROUP BY ${tags.map((_, at) => `field_${at}`).join(", ")})
GROUP BY pair ORDER BY total DESC, pair LIMIT ${VALUES_MAX + 1} BY substringIndex(pair, ' ', 1)`;
}

/**
 * A client's tag or a span's attribute changes which observation of a request counts (docs/sql.md). Such
 * fields get their own statement, so that each count is that of the list that a click on it shows.
 */
const batchOf = (tag: string) => (tag.startsWith("attribute.") ? tag : /_0`?$/.test(column(tag)));

export async function loadFacets(query: Query, selection: Selection, tags: string[], part?: Time) {
  const counted = { ...selection, time: part ?? selection.time };
  const batches = Map.groupBy(tags, (tag) => selection.signal === REQUESTS && batchOf(tag));
  const facets = new Map(tags.map((tag): [string, Facet] => [tag, { tag, values: [] }]));
  const load = async (batch: string[]) => {
    for (const [pair, total] of cellsOf(await query(statement(counted, batch)))) {
      const value = pair!.slice(pair!.indexOf(" ") + 1);
      facets.get(batch[parseInt(pair!)]!)!.values.push({ value, count: Number(total) });
    }
  };
  await Promise.all([...batches.values()].map(load));
  return [...facets.values()];
}

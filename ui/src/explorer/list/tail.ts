/** The live tail of logs and spans, which lists rows in the order in which they were stored. */

import type { Value } from "../../shared/api/rows";
import type { Schema } from "../../shared/api/types";
import { filterConditions } from "../../shared/filter/statement";
import { from } from "../signals";
import { page, ROWS_MAX, selectList, type Listing, type Page } from "./list";

/** Rows per poll, and in the list. */
const TAIL_ROWS_MAX = 2_000;
/** The tail's cost must not depend on the page's time range. */
const FIRST_TIME = { last: 300 };

export interface TailPage extends Page {
  cursor: string;
  /** Since the first poll. */
  skipped: number;
}

type Poll = (request: Schema["TailRequest"]) => Promise<Schema["TailResponse"]>;

/** Adds the rows that have been stored since `previous`, or else starts with the latest. */
export async function loadTail(poll: Poll, listing: Listing, previous?: TailPage): Promise<TailPage> {
  const { signal, filter, more = [] } = listing;
  const conditions = [...filterConditions(filter, signal.name), ...more];
  const anyTime = `FROM ${signal.name}${conditions.length ? ` WHERE ${conditions.join(" AND ")}` : ""}`;
  const { columns, values, cursor, ...response } = await poll({
    table: signal.name === "spans" ? "spans" : "logs",
    sql: previous
      ? selectList(listing, anyTime, TAIL_ROWS_MAX)
      : selectList(listing, from({ ...listing, time: FIRST_TIME }), ROWS_MAX),
    cursor: previous?.cursor,
    timezone: Intl.DateTimeFormat().resolvedOptions().timeZone,
  });
  const rows = values.map((row) => Object.fromEntries(columns.map((name, at) => [name, row[at] as Value])));
  const added = page(listing, { columns, rows, notes: [] }, TAIL_ROWS_MAX).entries;
  // A span that is delivered again has the key of its first copy.
  const keys = new Set(added.map(({ key }) => key));
  const earlier = previous?.entries.filter(({ key }) => !keys.has(key)) ?? [];
  const skipped = (previous?.skipped ?? 0) + response.skipped;
  const note = `skipped ${skipped.toLocaleString("en")} rows that arrived too fast; narrow the filter`;
  const entries = [...added, ...earlier].slice(0, TAIL_ROWS_MAX);
  return { entries, isFull: false, notes: skipped ? [note] : [], cursor, skipped };
}

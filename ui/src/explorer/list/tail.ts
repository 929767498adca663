/** The live tail of logs and spans, which lists rows in the order in which they were stored. */

import { post } from "../../shared/api/client";
import type { ResponseOf } from "../../shared/api/types";
import { entriesOf, listRequest, type Listing, type Page } from "./list";

/** Rows per poll, and in the list. */
const TAIL_ROWS_MAX = 2_000;
/** The tail's cost must not depend on the page's time range. */
const FIRST_TIME = { last: 300 };

export interface TailPage extends Page {
  cursor: string;
  /** Since the first poll. */
  skipped: number;
}

/** Adds the rows that have been stored since `previous`, or else starts with the latest. */
export async function loadTail(
  listing: Listing,
  previous?: TailPage,
  abort?: AbortSignal,
): Promise<TailPage> {
  const list = listRequest({ ...listing, time: FIRST_TIME }, previous && TAIL_ROWS_MAX);
  const response = await post<ResponseOf<"tail">>("/v1/tail", { ...list, cursor: previous?.cursor }, abort);
  const added = entriesOf(listing, response.rows);
  // A span that is delivered again has the key of its first copy.
  const keys = new Set(added.map(({ key }) => key));
  const earlier = previous?.entries.filter(({ key }) => !keys.has(key)) ?? [];
  const skipped = (previous?.skipped ?? 0) + response.skipped;
  const note = `skipped ${skipped.toLocaleString("en")} rows that arrived too fast; narrow the filter`;
  const entries = [...added, ...earlier].slice(0, TAIL_ROWS_MAX);
  return {
    entries,
    notes: [...response.notes, ...(skipped ? [note] : [])],
    cursor: response.cursor,
    skipped,
  };
}

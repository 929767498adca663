/** Pages of rows, and the details of one. */

import { explore } from "../../shared/api/page";
import type { Schema } from "../../shared/api/types";
import { decolorized } from "../logs/logs";
import { selectionRequest } from "../request";
import { LOGS, REQUESTS, type Selection, type Signal } from "../signals";
import type { SpanEvent } from "./events";

/** The longest list for which the node finds the other side of each request. */
export const DOWNLOAD_ROWS_MAX = 10_000;

export interface Entry {
  /** Empty for a live request, which is not stored yet. */
  id: string;
  /** Unique within a list. */
  key: string;
  /** Unix microseconds. */
  time: number;
  /** The ID that opens its trace, if it has one. */
  trace: string;
  values: Record<string, string>;
}

export interface Listing extends Selection {
  columns: string[];
  /** "time" or a numeric field, after "-" for descending order. */
  order?: string;
  /** The position of the page's first row. */
  start?: string;
  /** Lists the neighbors of the log line with this ID instead. */
  around?: string;
}

export interface Page {
  entries: Entry[];
  /** The `start` of the next page, if there is one. */
  next?: string;
  /** With a line's neighbors, the ID of a line above them. */
  newer?: string;
  notes: string[];
}

/** The columns that show several fields. */
const PARTS = new Map([
  ["request", ["method", "resource", "endpoint", "protocol"]],
  ["status", ["status", "code", "exception"]],
  ["other", ["other_duration", "other_status"]],
]);

export const isSortable = (signal: Signal, tag: string) =>
  tag === "time" || (tag === "duration" && signal !== LOGS) || (tag === "size" && signal === REQUESTS);

export const partsOf = (columns: string[]) => [...new Set(columns.flatMap((tag) => PARTS.get(tag) ?? tag))];

export function listRequest(listing: Listing, limit?: number) {
  const { signal, columns, order = "", start, around } = listing;
  const isKnown = isSortable(signal, order.replace("-", ""));
  const fields = partsOf(columns);
  return { ...selectionRequest(listing), fields, order: isKnown ? order : "", start, around, limit };
}

export function entriesOf({ signal, columns }: Listing, rows: Schema["ListedRow"][]): Entry[] {
  const tags = partsOf(columns);
  const entries = rows.map((row): Entry => {
    const values = Object.fromEntries(tags.map((tag, at) => [tag, `${row.values[at] ?? ""}`]));
    if (values.body) values.body = decolorized(values.body);
    return { ...row, key: row.id, values };
  });
  // A repeated delivery leaves copies of spans and log lines. Requests that look alike are not copies.
  return [...Map.groupBy(entries, ({ id }) => id).values()].flatMap((alike) =>
    signal === REQUESTS ? alike.map((one, at) => ({ ...one, key: `${one.id}/${at}` })) : alike[0]!,
  );
}

export async function loadPage(listing: Listing, abort?: AbortSignal, limit?: number) {
  const { rows, next, newer, notes, sql } = await explore("rows", listRequest(listing, limit), abort);
  return {
    entries: entriesOf(listing, rows),
    next: next ?? undefined,
    newer: newer ?? undefined,
    notes,
    sql,
  };
}

/** The `start` of the previous page, found by reading backward. None means the first page. */
export async function previousStart(listing: Listing, abort: AbortSignal) {
  const order = listRequest(listing).order || "-time";
  const reversed = order.startsWith("-") ? order.slice(1) : `-${order}`;
  return (await loadPage({ ...listing, order: reversed, columns: [] }, abort)).next;
}

/** The first rows of a list, and whether it has more. */
export async function loadDownload(listing: Listing) {
  const { entries, next } = await loadPage({ ...listing, start: undefined }, undefined, DOWNLOAD_ROWS_MAX);
  // After this many rows, the next page starts at the last of them.
  const rest = next ? await loadPage({ ...listing, start: next, columns: [] }, undefined, 1) : undefined;
  return { entries, hasMore: Boolean(rest?.next) };
}

/** The list in SQL, and in TraceQL or LogQL. */
export const translate = (listing: Listing, abort: AbortSignal) =>
  explore("translation", listRequest(listing), abort);

/** All about one row. The filter decides which side's observation of a request the list has. */
export async function loadDetails(selection: Selection, id: string, abort: AbortSignal) {
  const { row } = await explore("row", { ...selectionRequest(selection), id }, abort);
  if (!row) return null;
  return {
    ...row,
    fields: new Map(row.fields.map(({ name, value }) => [name, value])),
    body: selection.signal === LOGS ? decolorized(row.body ?? "") : undefined,
    events: row.events as SpanEvent[],
  };
}

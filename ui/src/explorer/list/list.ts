/**
 * Pages of rows. A page begins at the sort keys of its first row, not at an offset, so that neither new rows
 * nor rows with one timestamp make it skip any.
 */

import type { QueryResult } from "../../shared/api/rows";
import { allFields, cellsOf, fieldsOf } from "../fields";
import { decolorized } from "../logs/logs";
import { from, LOGS, SPANS, sqlOf, type Query, type Selection, type Signal } from "../signals";

export const ROWS_MAX = 200;
/** The longest list for which the node finds the other side of each request. */
export const DOWNLOAD_ROWS_MAX = 10_000;

export interface Entry {
  /** The signal's keys, joined by hyphens. Empty for a live request, which is not stored yet. */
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
}

export interface Page {
  entries: Entry[];
  /** The `start` of the next page, if there is one. */
  next?: string;
  /** Whether the limit was reached. */
  isFull: boolean;
  notes: string[];
}

/** The columns that show several fields. */
const PARTS = new Map([
  ["request", ["method", "resource", "endpoint", "protocol"]],
  ["status", ["status", "code", "exception"]],
  ["other", ["other_duration", "other_status"]],
]);

export const isSortable = (signal: Signal, tag: string) =>
  tag === "time" || (tag === "duration" && signal !== LOGS) || (tag === "size" && signal.name === "requests");

export const partsOf = (columns: string[]) => [...new Set(columns.flatMap((tag) => PARTS.get(tag) ?? tag))];

function sorting({ signal, order = "-time" }: Listing) {
  const tag = order.replace("-", "");
  const first = tag !== "time" && isSortable(signal, tag) ? [sqlOf(signal, tag)] : [];
  return { keys: [...first, ...signal.keys], isDescending: order.startsWith("-") };
}

/** The condition on the rows before (`<`) or after (`>`) a position, with or without (`=`) the one at it. */
export function relativeTo(keys: string[], position: string, operator: "<=" | ">=" | ">" | "="): string[] {
  const values = position.split("-");
  if (values.length !== keys.length || !values.every((value) => /^\d{1,20}$/.test(value))) return [];
  const equal = keys.map((key, at) => `${key} = ${values[at]}`);
  if (operator === "=") return equal;
  const cases = keys.map((key, at) => {
    const sign = at === keys.length - 1 ? operator : operator[0];
    return [...equal.slice(0, at), `${key} ${sign} ${values[at]}`].join(" AND ");
  });
  // It is implied, but tells the node where to look for the latest rows.
  const end = operator === "<=" && keys[0]!.endsWith("time") ? [`${keys[0]} <= ${values[0]}`] : [];
  return [...end, `(${cases.join(" OR ")})`];
}

function listStatement(listing: Listing, limit: number, ...more: string[]): string {
  const { keys, isDescending } = sorting(listing);
  const start = relativeTo(keys, listing.start ?? "", isDescending ? "<=" : ">=");
  return selectList(listing, from(listing, ...start, ...more), limit);
}

/** Selects what `page` reads. `rows` is the FROM and WHERE clauses. */
export function selectList(listing: Listing, rows: string, limit: number): string {
  const { signal, columns } = listing;
  const { keys, isDescending } = sorting(listing);
  // JSON would round the keys that are not times.
  const exact = keys.map((key, at) => `${key.endsWith("time") ? key : `toString(${key})`} AS key_${at}`);
  const fields = [signal.trace, ...partsOf(columns)].map((tag, at) => `${sqlOf(signal, tag)} AS field_${at}`);
  return `SELECT ${[...exact, ...fields].join(", ")}
${rows}
ORDER BY ${keys.map((key) => `${key} ${isDescending ? "DESC" : "ASC"}`).join(", ")}
LIMIT ${Math.min(limit, DOWNLOAD_ROWS_MAX)}`;
}

/** The list as one would write it, for the SQL page. */
export function readableStatement(listing: Listing): string {
  const { keys, isDescending } = sorting(listing);
  const fields = partsOf(listing.columns).map((tag) => sqlOf(listing.signal, tag));
  return `SELECT ${[listing.signal.keys[0], ...fields].join(", ")}
${from(listing)}
ORDER BY ${keys[0]} ${isDescending ? "DESC" : "ASC"} LIMIT ${ROWS_MAX}`;
}

/** Makes a page of a result that has one row more than `limit` if there is a next page. */
export function page(listing: Listing, result: QueryResult, limit: number): Page {
  const { signal, columns } = listing;
  const [count, tags, rows] = [sorting(listing).keys.length, partsOf(columns), cellsOf(result)];
  const entries = rows.slice(0, limit).map((cells): Entry => {
    const keys = cells.slice(count - signal.keys.length, count);
    const values = Object.fromEntries(tags.map((tag, at) => [tag, cells[count + 1 + at]!]));
    if (values.body) values.body = decolorized(values.body);
    return { id: keys.join("-"), key: keys.join("-"), time: Number(keys[0]), trace: cells[count]!, values };
  });
  // A repeated delivery leaves copies of spans and log lines. Requests that look alike are not copies.
  const distinct = [...Map.groupBy(entries, ({ id }) => id).values()].flatMap((alike) =>
    signal.name === "requests" ? alike.map((one, at) => ({ ...one, key: `${one.id}/${at}` })) : alike[0]!,
  );
  return {
    entries: distinct,
    next: rows[limit]?.slice(0, count).join("-"),
    isFull: rows.length >= limit,
    notes: result.notes,
  };
}

export async function loadPage(query: Query, listing: Listing, limit = ROWS_MAX): Promise<Page> {
  return page(listing, await query(listStatement(listing, limit + 1)), limit);
}

/** The log line with this ID between its neighbors, the newest first. `newer` is a line above them. */
export async function loadContext(
  query: Query,
  listing: Listing,
  id: string,
): Promise<Page & { newer?: string }> {
  const half = async (order: string, operator: ">" | "<=") => {
    const own = { ...listing, order, start: undefined };
    const sql = listStatement(own, ROWS_MAX / 2 + 1, ...relativeTo(LOGS.keys, id, operator));
    return page(own, await query(sql), ROWS_MAX / 2);
  };
  const [after, before] = await Promise.all([half("time", ">"), half("-time", "<=")]);
  return { ...before, entries: [...after.entries.toReversed(), ...before.entries], newer: after.next };
}

/** All about one row. The filter decides which side's observation of a request the list has. */
export async function loadDetails(query: Query, { signal, filter }: Selection, id: string) {
  const conditions = relativeTo(signal.keys, id, "=");
  if (!conditions.length) return null;
  const [micros = 0, end = 0] = id.split("-").map(Number);
  const second = signal === LOGS ? Math.floor(micros / 1e6) : end;
  const selection = { signal, time: { from: second, to: second }, filter: signal === LOGS ? "" : filter };
  const spanEvents = signal === SPANS ? "events" : "''";
  const more = `${spanEvents} AS own_events, ${sqlOf(signal, signal.trace)} AS own_trace`;
  const [cells] = cellsOf(
    await query(`SELECT ${allFields(signal)}, ${more}\n${from(selection, ...conditions)} LIMIT 1`),
  );
  if (!cells) return null;
  const [last, events, trace] = cells.slice(-3) as [string, string, string];
  return {
    time: micros,
    trace,
    fields: fieldsOf(signal, cells),
    body: signal === LOGS ? decolorized(last) : undefined,
    events: JSON.parse(events || "[]") as { name: string; attributes?: Record<string, unknown> }[],
  };
}

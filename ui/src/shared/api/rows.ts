/** The rows of an SQL result, and accessors for their values. */

import type { ResponseOf } from "./types";

export type Value = string | number | null;
export type Row = Record<string, Value>;

export const text = (row: Row | undefined, name: string) => `${row?.[name] ?? ""}`;
export const number = (row: Row | undefined, name: string) => Number(row?.[name] ?? 0);
export const known = (row: Row | undefined, name: string) => {
  const value = row?.[name];
  return value === null || value === undefined ? null : Number(value);
};

/** Result rows, keyed by column name. */
export interface QueryResult {
  columns: string[];
  rows: Row[];
  /** Caveats for interpreting the result. */
  notes: string[];
}

/** A result's notes, without that it is partial, which a banner says. */
export function notesOf({ DESCRIPTION, partial }: ResponseOf<"query">): string[] {
  const inBanner = partial?.message.split("; ") ?? [];
  return DESCRIPTION.split("; ").filter((it) => it && !inBanner.includes(it));
}

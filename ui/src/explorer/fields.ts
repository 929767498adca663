/** All fields of a row: its tags, its attributes and labels, and those of a JSON log line. */

import { text, type QueryResult } from "../shared/api/rows";
import { bodyFields } from "./logs/logs";
import { LOGS, sqlOf, type Signal } from "./signals";

/** Values by their tag in the filter. */
export type Fields = Map<string, string>;

/** A result's rows by position, because the node chooses the names of computed columns. */
export const cellsOf = ({ columns, rows }: QueryResult) =>
  rows.map((row) => columns.map((name) => text(row, name)));

/** The select list that `fieldsOf` reads. `body` is the SQL for a log line. */
export const allFields = (signal: Signal, body = "body") =>
  [
    ...signal.tags.map((tag) => sqlOf(signal, tag)),
    ...signal.maps.map((name) => `\`${name}\``),
    ...(signal === LOGS ? [body] : []),
  ].join(", ");

/** Leaves out what is not set. */
export function fieldsOf(signal: Signal, cells: string[]): Fields {
  const { tags, maps } = signal;
  const own = tags.map((tag, at): [string, string] => [tag, cells[at]!]);
  const entries = maps.flatMap((map, at) => {
    const [, name, side = ""] = /^(.*?)(_1)?$/.exec(map)!;
    return Object.entries(JSON.parse(cells[tags.length + at] || "{}") as Record<string, unknown>)
      .map(([key, value]): [string, string] => [`${name}.${key}${side}`, `${value}`])
      .toSorted();
  });
  return new Map([
    ...own.filter(([, value]) => !["", "0", "::", "0.0.0.0"].includes(value)),
    ...(signal === LOGS ? bodyFields(cells[tags.length + maps.length]!) : []),
    ...entries.filter(([, value]) => value),
  ]);
}

/** CSV (RFC 4180), and saving text as a file. */

import type { Value } from "./api/rows";

/** Observed strings are hostile, so cells that a spreadsheet would run as a formula get an apostrophe. */
function cell(value: Value): string {
  const plain = `${value ?? ""}`;
  const text = /^\s*[=+\-@]./s.test(plain) && Number.isNaN(Number(plain)) ? `'${plain}` : plain;
  return /[",;\t\r\n]/.test(text) ? `"${text.replaceAll('"', '""')}"` : text;
}

/** Times are Unix seconds, unless the unit says otherwise. */
interface Column {
  name: string;
  kind?: string;
  unit?: string;
}

/** Times become ISO dates in UTC. */
function dated(value: Value, { kind, unit }: Column): Value {
  if (value === null || (kind !== "time" && !unit?.startsWith("unix_"))) return value;
  const micros = Math.round(Number(value) * (unit === "unix_us" ? 1 : 1e6));
  const date = new Date(Math.floor(micros / 1e3));
  if (Number.isNaN(date.getTime())) return value;
  return date.toISOString().replace("Z", micros % 1e3 > 0 ? `${`${micros % 1e3}`.padStart(3, "0")}Z` : "Z");
}

export function csv({ columns, rows }: { columns: Column[]; rows: Value[][] }): string {
  const body = rows.map((row) => row.map((value, at) => dated(value, columns[at]!)));
  return [columns.map(({ name }) => name), ...body].map((row) => `${row.map(cell).join(",")}\r\n`).join("");
}

export function download(name: string, text: string, type = "text/csv") {
  const link = document.createElement("a");
  link.href = URL.createObjectURL(new Blob([text], { type }));
  link.download = name;
  link.click();
  URL.revokeObjectURL(link.href);
}

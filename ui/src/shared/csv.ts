/** CSV (RFC 4180), and saving text as a file. */

import type { Value } from "./api/rows";

/** Observed strings are hostile, so cells that a spreadsheet would run as a formula get an apostrophe. */
function cell(value: Value): string {
  const plain = `${value ?? ""}`;
  const text = /^\s*[=+\-@]./s.test(plain) && Number.isNaN(Number(plain)) ? `'${plain}` : plain;
  return /[",;\t\r\n]/.test(text) ? `"${text.replaceAll('"', '""')}"` : text;
}

export const csv = ({ columns, rows }: { columns: { name: string }[]; rows: Value[][] }) =>
  [columns.map(({ name }) => name), ...rows].map((row) => `${row.map(cell).join(",")}\r\n`).join("");

export function download(name: string, text: string, type = "text/csv") {
  const link = document.createElement("a");
  link.href = URL.createObjectURL(new Blob([text], { type }));
  link.download = name;
  link.click();
  URL.revokeObjectURL(link.href);
}

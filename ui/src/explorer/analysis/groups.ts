/** The statement that groups rows by any fields. */

import { duration } from "../../shared/format";
import { countOf, from, LOGS, sqlOf, type Selection, type Signal } from "../signals";

export const GROUPS_MAX = 500;

export function measuresOf(signal: Signal) {
  const count = (value: number | null) => (value ?? 0).toLocaleString("en");
  const counts = [
    { key: "found", name: "Count", sql: countOf(signal !== LOGS), format: count },
    { key: "failed", name: "Errors", sql: countOf(signal !== LOGS, signal.errors), format: count },
  ];
  if (signal === LOGS) return counts;
  const took = sqlOf(signal, "duration");
  const percentiles = [50, 95, 99].map((rank) => ({
    key: `p${rank}`,
    name: `p${rank}`,
    sql: `Percentile(${took}, ${rank / 100})`,
    format: duration,
  }));
  return [
    ...counts,
    ...percentiles,
    { key: "total", name: "Total time", sql: `Sum(${took})`, format: duration },
  ];
}

/** The node sorts, because it returns only the first groups. */
export function groupsStatement(selection: Selection, tags: string[], order: string): string {
  const { signal } = selection;
  const measures = measuresOf(signal);
  const key = measures.find(({ key }) => key === order.replace("-", ""))?.key ?? "found";
  const columns = [
    ...tags.map((tag, at) => `${sqlOf(signal, tag)} AS field_${at}`),
    ...measures.map(({ key, sql }) => `${sql} AS ${key}`),
  ];
  return `SELECT ${columns.join(",\n  ")}
${from(selection)}
GROUP BY ${tags.map((_, at) => `field_${at}`).join(", ")}
ORDER BY ${key} ${order === key ? "ASC" : "DESC"} LIMIT ${GROUPS_MAX + 1}`;
}

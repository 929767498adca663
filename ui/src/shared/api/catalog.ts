/** Fetches table, tag, metric and function names for SQL completion. */

import { query } from "./client";
import { text, type Row } from "./rows";
import { quoted } from "../filter/filter";

export type CompletionTarget =
  | { kind: "tables" }
  | { kind: "shows" }
  | { kind: "tags"; table: string }
  | { kind: "columns"; table: string }
  | { kind: "values"; table: string; tag: string; typed: string };

export interface CatalogEntry {
  name: string;
  /** "table", "tag", "metric", "function", "keyword" or "value". */
  kind: string;
  about: string;
}

const VALUES_MAX = 200;
const KEYWORDS =
  "SELECT FROM WHERE GROUP BY ORDER BY HAVING LIMIT SLIMIT AND OR NOT IN LIKE ILIKE BETWEEN AS ASC DESC " +
  "DISTINCT OFFSET IS NULL CASE WHEN THEN ELSE END WITH UNION ALL JOIN ON";
const SHOWS = ["TABLES", "TAGS FROM", "METRICS FROM", "TAG", "METRICS FUNCTIONS"];

/** The tables with rollups of the same services as a log. */
const SUMMARIES: Record<string, string> = {
  requests: "application_map",
  l7_flow_log: "application_map",
  l4_flow_log: "network_map",
};
/** Tables with so many rows that their texts and addresses are only sought in the latest ones. */
const BUSY_TABLES = /^(requests|l[47]_flow_log|(application|network)(_map)?|logs|spans)$/;
const LATEST = "time > now() - 300";
/** The hourly rollups serve this range, so it costs little however large the cluster is. */
const RECENT = "time >= toStartOfHour(now() - 86400, 'UTC') AND time < closedUntil()";

const word = (name: string): CatalogEntry => ({ name, kind: "keyword", about: "" });

/** Cached indefinitely, because the catalog changes only between releases. */
const cache = new Map<string, Promise<Row[]>>();

function request(sql: string): Promise<Row[]> {
  const known = cache.get(sql) ?? query(sql).then(({ rows }) => rows);
  cache.set(sql, known);
  known.catch(() => cache.delete(sql));
  return known;
}

async function listed(sql: string, kind: string): Promise<CatalogEntry[]> {
  const unit = (row: Row) => (text(row, "unit") ? ` (${text(row, "unit")})` : "");
  return (await request(sql)).map((row) => ({
    name: text(row, "name"),
    kind,
    about: text(row, "description") + unit(row),
  }));
}

export const tables = () => listed("SHOW TABLES", "table");

export async function names(target: CompletionTarget): Promise<CatalogEntry[]> {
  switch (target.kind) {
    case "tables":
      return tables();
    case "shows":
      return SHOWS.map(word);
    case "tags":
      return listed(`SHOW TAGS FROM ${target.table}`, "tag");
    case "columns": {
      const parts = await Promise.all([
        listed(`SHOW METRICS FROM ${target.table}`, "metric"),
        listed(`SHOW TAGS FROM ${target.table}`, "tag"),
        listed("SHOW METRICS FUNCTIONS", "function"),
      ]);
      return [...parts.flat(), ...new Set(KEYWORDS.split(" "))].map((one) =>
        typeof one === "string" ? word(one) : one,
      );
    }
    case "values":
      return (await values(target.table, target.tag, target.typed)).map((row) => ({
        name: text(row, "display_name"),
        kind: "value",
        about: text(row, "description"),
      }));
  }
}

/** A tag's values that contain `typed`. Of pods, those that served requests lately, if any matches. */
async function values(table: string, tag: string, typed: string): Promise<Row[]> {
  const pattern = quoted(`%${typed}%`);
  if (/^pod(_[01])?$/.test(tag)) {
    // In `WHERE`, the text would be sought in every pod that ever ran.
    const { rows } = await query(`SELECT pod AS display_name FROM application WHERE ${RECENT}
GROUP BY display_name HAVING display_name ILIKE ${pattern} ORDER BY display_name LIMIT ${VALUES_MAX}`);
    const named = rows.filter((row) => text(row, "display_name"));
    if (named.length) return named;
  }
  const show = async (source: string, ...range: string[]) => {
    const terms = [...(typed ? [`${tag} ILIKE ${pattern}`] : []), ...range];
    const filter = terms.length ? ` WHERE ${terms.join(" AND ")}` : "";
    return (await query(`SHOW TAG ${tag} VALUES FROM ${source}${filter} LIMIT ${VALUES_MAX}`)).rows;
  };
  if (!BUSY_TABLES.test(table)) return show(table);
  if (/^auto_(service|instance)(_[01])?$/.test(tag)) {
    const summary = SUMMARIES[table] ?? table;
    // No rollup has the instances of both sides.
    const hasRollup = tag.startsWith("auto_service") || /^(application|network)$/.test(summary);
    const rows = hasRollup ? await show(summary, RECENT) : [];
    return rows.length ? rows : show(table, LATEST);
  }
  return (await isStoredInRows(table, tag)) ? show(table, LATEST) : show(table);
}

/** The values of other tags come from the dictionary, unless there is a condition on the time. */
async function isStoredInRows(table: string, tag: string): Promise<boolean> {
  if (tag.includes(".")) return /^`?(attribute|resource|scope|label)\./.test(tag);
  const name = tag.replace(/_[01]$/, "");
  const found = (await request(`SHOW TAGS FROM ${table}`)).find((row) => row.name === name);
  return ["string", "ip", "int"].includes(text(found, "type")) && !/^auto_/.test(name);
}

/** Fetches table, tag, metric and function names for SQL completion. */

import { query } from "./client";
import { text, type Row } from "./rows";
import { quoted } from "../filter/filter";
import { serving } from "../filter/recent";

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
  "SELECT FROM WHERE GROUP BY ORDER BY HAVING LIMIT SLIMIT AND OR NOT IN LIKE ILIKE BETWEEN AS DESC";
const SHOWS = ["TABLES", "TAGS FROM", "METRICS FROM", "TAG", "METRICS FUNCTIONS"];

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
  if (/^pod(_[01])?$/.test(tag)) {
    const { rows } = await query(`${serving("pod")(typed)} ORDER BY display_name LIMIT ${VALUES_MAX}`);
    const named = rows.filter((row) => text(row, "display_name"));
    if (named.length) return named;
  }
  const like = typed ? ` WHERE ${tag} ILIKE ${quoted(`%${typed}%`)}` : "";
  return (await query(`SHOW TAG ${tag} VALUES FROM ${table}${like} LIMIT ${VALUES_MAX}`)).rows;
}

/** The tables, tags, metrics and tag values that the editor offers. All of them come from the node. */

import type { TimeRange } from "@grafana/data";

import type { DataSource } from "./datasource";
import { identifier, quoted } from "./query";

export interface Option {
  value: string;
  label: string;
  description?: string;
}

export interface Tag extends Option {
  /** The node's type, such as `int`, `int_enum` or `string`. */
  type: string;
  /** Whether it exists for both the client and the server, and has no suffix. */
  hasSides?: boolean;
  /** Whether its values are stored with resources, and so have no time. */
  isMetadata?: boolean;
  isText?: boolean;
}

export interface Catalog {
  tables: Option[];
  tags: Tag[];
  metrics: Option[];
}

export const EMPTY: Catalog = { tables: [], tags: [], metrics: [] };
const VALUES_MAX = 200;

export const option = (value: string, description?: string): Option => ({ value, label: value, description });

export async function load(source: DataSource, table: string): Promise<Catalog> {
  const [tables, tags, metrics] = await Promise.all([
    source.rows("SHOW TABLES"),
    source.rows(`SHOW TAGS FROM ${table}`),
    source.rows(`SHOW METRICS FROM ${table}`),
  ]);
  const options = (rows: typeof tables) => rows.map((row) => option(row.name!, row.description));
  return { tables: options(tables), tags: tags.flatMap(sides), metrics: options(metrics) };
}

function sides(row: Record<string, string>): Tag[] {
  const { name = "", client_name = "", server_name = "", type = "", description } = row;
  const isMetadata = name.includes(".") && row.category !== "row";
  const tag = { ...option(name, description), type, isMetadata, isText: row.operators?.includes("like") };
  if (client_name === server_name) return [tag];
  return [
    { ...tag, hasSides: true },
    { ...tag, ...option(client_name, `Client: ${description || name}`) },
    { ...tag, ...option(server_name, `Server: ${description || name}`) },
  ];
}

/** A tag's values in the time range that contain `typed`. */
export async function values(source: DataSource, table: string, tag: Tag, typed: string, range: TimeRange) {
  const name = identifier(tag.value);
  const pattern = quoted(`%${typed.replace(/[%_\\]/g, "\\$&")}%`);
  const conditions = [
    ...(tag.isMetadata ? [] : ["$__timeFilter"]),
    ...(tag.isText && typed ? [`${name} ILIKE ${pattern}`] : []),
  ];
  // Without a condition, an enum lists all its values.
  const where = conditions.length && !tag.type.endsWith("enum") ? `WHERE ${conditions.join(" AND ")}` : "";
  const rows = await source.rows(`SHOW TAG ${name} VALUES FROM ${table} ${where} LIMIT ${VALUES_MAX}`, {
    range,
  });
  const names = new Set(rows.map((row) => row.display_name ?? ""));
  return [...names].filter((name) => name && name.toLowerCase().includes(typed.toLowerCase()));
}

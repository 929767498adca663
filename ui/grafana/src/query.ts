/** The query as dashboards save it, and the SQL that it stands for. */

import type { DataQuery } from "@grafana/schema";

export type Format = "timeseries" | "table" | "logs" | "map" | "trace" | "profile";

export interface Query extends DataQuery, Partial<Builder> {
  format?: Format;
  /** Handwritten SQL, which replaces the builder's. */
  sql?: string;
  /** A trace ID or a row ID. */
  traceId?: string;
  profileType?: string;
}

export interface Builder {
  table: string;
  metrics: Metric[];
  filters: Filter[];
  /** The grouping keys, or the columns if there are no metrics. For a map, the tag that names its nodes. */
  tags: string[];
  /** Maximum series, rows or edges. */
  limit: number;
}

export interface Metric {
  /** A key of FUNCTIONS. */
  function: string;
  name: string;
}

export interface Filter {
  tag: string;
  operator: (typeof OPERATORS)[number];
  values: string[];
}

export const OPERATORS = ["=", "!=", "<", ">", "LIKE", "NOT LIKE", "REGEXP", "exists", "missing"] as const;

/** Aggregate functions, with `#` for the metric. */
export const FUNCTIONS: Record<string, { sql: string; description: string }> = {
  Avg: { sql: "Avg(#)", description: "Rate of a counter; mean of a latency or ratio" },
  Sum: { sql: "Sum(#)", description: "Total" },
  Max: { sql: "Max(#)", description: "Largest sample" },
  Min: { sql: "Min(#)", description: "Smallest sample" },
  P50: { sql: "Percentile(#, 0.5)", description: "Median" },
  P95: { sql: "Percentile(#, 0.95)", description: "95th percentile" },
  P99: { sql: "Percentile(#, 0.99)", description: "99th percentile" },
  Stddev: { sql: "Stddev(#)", description: "Standard deviation" },
  Last: { sql: "Last(#)", description: "Latest sample" },
};

/** The tables that can be shown as a map, and what describes an edge. */
const EDGES: Record<string, string> = {
  application_map: "Avg(request) AS traffic, Avg(rrt) AS latency, Avg(error_ratio) AS errors",
  network_map: "Avg(byte) AS traffic, Avg(rtt) AS latency, Avg(retrans_ratio) AS errors",
};

/** The tables that can be shown as logs, and what makes a line. */
const LINES: Record<string, string> = {
  logs: "body, level_str AS level, trace_id",
  l7_flow_log: `concat(request_type, ' ', request_resource, ' ', toString(response_code)) AS body,
  multiIf(response_status IN (2, 3), 'error', response_status = 4, 'warn', 'info') AS level,
  _id`,
};

/** The tables that a format is limited to. */
export const TABLES: Partial<Record<Format, string[]>> = {
  map: Object.keys(EDGES),
  logs: Object.keys(LINES),
};

/** Bounds the browser's memory. It is enough for 100 series in a wide panel. */
const POINTS_MAX = 200_000;

const SERVICES = { table: "application", filters: [], tags: ["auto_service"] };
const REQUEST_RATE = { function: "Avg", name: "request" };

export const DEFAULTS: Record<Format, Builder> = {
  timeseries: { ...SERVICES, metrics: [REQUEST_RATE], limit: 20 },
  table: { ...SERVICES, metrics: [REQUEST_RATE, { function: "P95", name: "rrt" }], limit: 100 },
  logs: { ...SERVICES, table: "logs", metrics: [], limit: 1_000 },
  map: { ...SERVICES, table: "application_map", metrics: [], limit: 200 },
  trace: { table: "l7_flow_log", metrics: [], filters: [], tags: [], limit: 0 },
  profile: { table: "in_process", metrics: [], filters: [], tags: [], limit: 0 },
};

export type Complete = Query & Builder & { format: Format; profileType: string };

export function withDefaults(query: Query): Complete {
  const format = query.format ?? "timeseries";
  return { ...DEFAULTS[format], profileType: "on-cpu", ...query, format };
}

export const isVariable = (text: string) => /^\$(\w+|\{\w+\})$/.test(text);
export const escaped = (text: string) => text.replace(/['\\]/g, "\\$&");
export const quoted = (text: string) => `'${escaped(text)}'`;
export const identifier = (name: string) =>
  /^[a-z_][\w.]*$/i.test(name) ? name : `\`${name.replace(/[`\\]/g, "\\$&")}\``;

/** The query's SQL, with its macros and variables. */
export function statement(query: Complete): string {
  if (query.sql !== undefined) return query.sql;
  const { format, table, limit } = query;
  const tags = query.tags.map(identifier);
  const metrics = query.metrics.map((it) => FUNCTIONS[it.function]?.sql.replace("#", it.name) ?? it.name);
  const where = ["$__timeFilter", ...conditions(query.filters)].join("\n  AND ");
  const select = (columns: string[], ...clauses: string[]) =>
    [`SELECT ${columns.join(", ")}`, `FROM ${table}`, `WHERE ${where}`, ...clauses].join("\n");
  if (format === "timeseries") {
    const keys = `GROUP BY ${["t", ...tags].join(", ")}`;
    const limits = `${tags.length ? `SLIMIT ${limit} ` : ""}LIMIT ${POINTS_MAX}`;
    return select(["$__timeGroup AS t", ...tags, ...metrics], keys, "ORDER BY t", limits);
  }
  if (format === "map") {
    const tag = query.tags[0] ?? "auto_service";
    const sides = `${identifier(`${tag}_0`)} AS client, ${identifier(`${tag}_1`)} AS server`;
    const columns = `${sides},\n  ${EDGES[table]}`;
    return select([columns], "GROUP BY client, server", "ORDER BY traffic DESC", `LIMIT ${limit}`);
  }
  if (format === "logs") {
    return select(["end_time", `${LINES[table]}`, ...tags], "ORDER BY end_time DESC", `LIMIT ${limit}`);
  }
  if (!metrics.length) return select([...new Set(["time", ...tags])], "ORDER BY time DESC", `LIMIT ${limit}`);
  const groups = tags.length ? [`GROUP BY ${tags.join(", ")}`, `ORDER BY ${metrics[0]} DESC`] : [];
  return select([...tags, ...metrics], ...groups, `LIMIT ${limit}`);
}

/** The conditions of the filters that are filled in. */
export function conditions(filters: Filter[]): string[] {
  return filters.flatMap(({ tag: name, operator, values }) => {
    if (!name) return [];
    const tag = identifier(name);
    if (operator === "exists") return `exist(${tag})`;
    if (operator === "missing") return `NOT exist(${tag})`;
    const isOrdered = operator === "<" || operator === ">";
    // The node converts strings to a tag's type, but compares an attribute as a number only with a number.
    const isBare = (value: string) => isVariable(value) || (isOrdered && /^-?\d+(\.\d+)?$/.test(value));
    const literals = values.map((value) => (isBare(value) ? value : quoted(value)));
    if (!literals.length) return [];
    if (operator === "=") return `${tag} IN (${literals.join(", ")})`;
    if (operator === "!=") return `${tag} NOT IN (${literals.join(", ")})`;
    return `${tag} ${operator} ${literals[0]}`;
  });
}

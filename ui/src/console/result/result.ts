/** Converts console query results to charts and curl commands. */

import type { Value } from "../../shared/api/rows";
import type { Schema } from "../../shared/api/types";
import type { Lines } from "../../shared/charts/lines";

export interface Column {
  name: string;
  kind: Schema["LabelType"];
  unit: string;
}

export interface Result {
  columns: Column[];
  rows: Value[][];
  notes: string[];
}

/** A chartable column, named after all the columns plotted with it. */
export interface Chartable {
  column: number;
  name: string;
}

/** Chartable columns of a result; empty unless the rows form a time series. */
export function chartables({ columns, rows }: Result): Chartable[] {
  const time = columns.findIndex(({ kind }) => kind === "time");
  if (time < 0) return [];
  const places = new Set(rows.map((row) => JSON.stringify([row[time], ...tagsOf(columns, row)])));
  const series = new Set(rows.map((row) => JSON.stringify(tagsOf(columns, row))));
  // Single events share a place, or each have tags of their own.
  if (places.size < rows.length || series.size === rows.length) return [];
  const metrics = columns.flatMap(({ kind, name, unit }, column) =>
    kind === "metric" ? [{ column, name, unit }] : [],
  );
  if (columns.some(({ kind }) => kind === "tag")) return metrics;
  return [...Map.groupBy(metrics, ({ unit }) => unit).values()].map((alike) => ({
    column: alike[0]!.column,
    name: alike.map(({ name }) => name).join(", "),
  }));
}

const tagsOf = (columns: Column[], row: Value[]) => row.filter((_, at) => columns[at]?.kind === "tag");

/** The columns in the chart of a metric. Without tags, those with the same unit are plotted together. */
function plotted(columns: Column[], metric: number): number[] {
  if (columns.some(({ kind }) => kind === "tag")) return [metric];
  return columns.flatMap(({ kind, unit }, at) =>
    kind === "metric" && unit === columns[metric]?.unit ? [at] : [],
  );
}

/** The names of the metrics that are not in the chart of this one. */
export const omitted = ({ columns }: Result, metric: number) =>
  columns.flatMap(({ kind, name }, at) =>
    kind === "metric" && !plotted(columns, metric).includes(at) ? [name] : [],
  );

/** Time series for a column, one per tag combination, named as on a dashboard. */
export function lines({ columns, rows }: Result, metric: number): Lines {
  const time = columns.findIndex(({ kind }) => kind === "time");
  const times = [...new Set(rows.map((row) => Number(row[time])))].toSorted((a, b) => a - b);
  const placeOf = new Map(times.map((time, at) => [time, at]));
  const isTagged = columns.some(({ kind }) => kind === "tag");
  const drawn = plotted(columns, metric);
  const series = new Map<string, (number | null)[]>();
  for (const row of rows) {
    for (const column of drawn) {
      const tags = tagsOf(columns, row).map((value) => `${value ?? ""}` || "(none)");
      const name = isTagged ? tags.join(" · ") : columns[column]!.name;
      let values = series.get(name);
      if (!values) series.set(name, (values = times.map(() => null)));
      const value = row[column];
      values[placeOf.get(Number(row[time]))!] = value === null || value === undefined ? null : Number(value);
    }
  }
  return { times, series: [...series].map(([name, values]) => ({ name, values })) };
}

/** Formats the query as a curl command. */
export function curl(url: string, sql: string, timezone: string): string {
  const quoted = `'${`sql=${sql}`.replaceAll("'", `'\\''`)}'`;
  return `curl ${url}/v1/query/ -d timezone=${timezone} --data-urlencode ${quoted}`;
}

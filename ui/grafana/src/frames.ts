/** Converts SQL results to data frames: a table, time series, logs or a node graph. */

import { createDataFrame, type DataFrame, DataFrameType, type Field, FieldType } from "@grafana/data";

import type { ResponseOf } from "../../src/shared/api/types";

export type Result = ResponseOf<"query">["result"];

/** A result as fields, and which of them are metrics rather than tags. */
export type Column = Field & { isMetric: boolean };

const UNITS: Record<string, string> = {
  us: "µs",
  s: "s",
  bytes: "bytes",
  "bytes/s": "binBps",
  "packets/s": "pps",
  "requests/s": "reqps",
};

/** Stands for an unset tag, as in the UI. */
const UNNAMED = "(none)";

export function columns({ columns, values, schemas }: Result, sql: string): Column[] {
  return schemas.map(({ label_type: kind, value_type: type, unit }, at) => {
    const column = { name: columns[at]!, isMetric: kind === "metric", config: {} };
    const cells = values.map((row) => row[at] ?? null);
    const scaled = (factor: number) => cells.map((cell) => (cell === null ? null : Number(cell) * factor));
    if (kind === "time" || unit.startsWith("unix_")) {
      return { ...column, type: FieldType.time, values: scaled(unit === "unix_us" ? 1e-3 : 1e3) };
    }
    if (/^(Nullable\()?(U?Int|Float|Decimal)/.test(type)) {
      return { ...column, type: FieldType.number, values: scaled(1), config: { unit: unitOf(unit, sql) } };
    }
    const text = (cell: unknown) => (cell === null || typeof cell === "string" ? cell : JSON.stringify(cell));
    return { ...column, type: FieldType.string, values: cells.map(text) };
  });
}

function unitOf(unit: string, sql: string): string | undefined {
  if (unit !== "%") return UNITS[unit] ?? (unit.endsWith("/s") ? "cps" : undefined);
  // The node reports "%" both for ratio metrics, from 0 to 1, and for Percentage(), from 0 to 100.
  if (!/percentage\s*\(/i.test(sql)) return "percentunit";
  return /_ratio\b/i.test(sql) ? undefined : "percent";
}

export function table(columns: Column[]): DataFrame[] {
  return [createDataFrame({ fields: columns, meta: { preferredVisualisationType: "table" } })];
}

/** One frame for each metric and combination of tags. */
export function timeSeries(columns: Column[]): DataFrame[] {
  const time = timeOf(columns, "$__timeGroup");
  const metrics = columns.filter(({ isMetric, type }) => isMetric && type === FieldType.number);
  if (!metrics.length) throw new Error("A time series needs a metric, such as Avg(request).");
  const tags = columns.filter(({ isMetric, type }) => !isMetric && type !== FieldType.time);
  const rows = [...time.values.keys()].sort((a, b) => time.values[a] - time.values[b]);
  const series = Map.groupBy(rows, (row) => JSON.stringify(tags.map(({ values }) => values[row])));
  return [...series.values()].flatMap((rows) => {
    const labels = labelsOf(tags, rows[0]!);
    const names = tags.map(({ name }) => labels[name] || UNNAMED);
    const pick = ({ values }: Column) => rows.map((row) => values[row]);
    return metrics.map((metric) => {
      const legend = [...names, ...(metrics.length > 1 || !tags.length ? [metric.name] : [])];
      const config = { ...metric.config, displayNameFromDS: legend.join(" · ") };
      return createDataFrame({
        fields: [
          { name: "time", type: FieldType.time, values: pick(time) },
          { name: metric.name, type: FieldType.number, values: pick(metric), labels, config },
        ],
        meta: { type: DataFrameType.TimeSeriesMulti, typeVersion: [0, 1] },
      });
    });
  });
}

/** The line is the column `body`, or else the first string. Other columns become labels. */
export function logs(columns: Column[], refId: string): DataFrame[] {
  const time = timeOf(columns, "end_time");
  const body = named(columns, "body") ?? columns.find(({ type }) => type === FieldType.string);
  if (!body) throw new Error("Logs need a string column, such as body.");
  const level = named(columns, "level");
  const linked = columns.filter((column) => column.config.links);
  const tags = columns.filter((column) => ![time, body, level, ...linked].includes(column));
  const rows = [...time.values.keys()];
  const fields = [
    { ...time, name: "timestamp" },
    { ...body, name: "body" },
    ...(level ? [{ ...level, name: "severity" }] : []),
    { name: "id", type: FieldType.string, values: rows.map((row) => `${refId}-${time.values[row]}-${row}`) },
    { name: "labels", type: FieldType.other, values: rows.map((row) => labelsOf(tags, row)) },
    ...linked,
  ];
  return [
    createDataFrame({ fields, meta: { type: DataFrameType.LogLines, preferredVisualisationType: "logs" } }),
  ];
}

/** The nodes and edges of a node graph, from one row per edge. */
export function graph(columns: Column[]): DataFrame[] {
  const [client, server, traffic, latency, errors] = ["client", "server", "traffic", "latency", "errors"].map(
    (name) => named(columns, name),
  );
  if (!client || !server || !traffic) {
    throw new Error("A service map needs the columns client, server and traffic.");
  }
  const rows = [...client.values.keys()];
  const [source, target] = [client, server].map(({ values }) => values.map((it) => `${it || UNNAMED}`));
  const inbound = Map.groupBy(rows, (row) => target![row]!);
  const ids = [...new Set([...target!, ...source!])];
  const total = (rows: number[], value: (row: number) => number) =>
    rows.reduce((sum, it) => sum + value(it), 0);
  const weight = (row: number): number => traffic.values[row] ?? 0;
  const means = ({ values }: Column) =>
    ids.map((id) => {
      const known = (inbound.get(id) ?? []).filter((row) => values[row] !== null && weight(row) > 0);
      return known.length ? total(known, (row) => values[row] * weight(row)) / total(known, weight) : null;
    });
  const strings = (name: string, values: string[]) => ({ name, type: FieldType.string, values });
  const stat = (name: string, displayName: string, column: Column | undefined, values = column?.values) =>
    column ? [{ name, type: FieldType.number, values, config: { ...column.config, displayName } }] : [];
  const arc = (name: string, displayName: string, fixedColor: string, values: number[]) => {
    const config = { displayName, color: { mode: "fixed", fixedColor } };
    return { name, type: FieldType.number, values, config };
  };
  const failed = errors ? means(errors).map((share) => Math.min(share ?? 0, 1)) : ids.map(() => 0);
  const received = ids.map((id) => (inbound.has(id) ? total(inbound.get(id)!, weight) : null));
  const nodes = [
    strings("id", ids),
    strings("title", ids),
    ...stat("mainstat", "Traffic", traffic, received),
    ...stat("secondarystat", "Latency", latency, latency && means(latency)),
    arc(
      "arc__success",
      "Success",
      "green",
      failed.map((share) => 1 - share),
    ),
    arc("arc__errors", "Errors", "red", failed),
  ];
  const edges = [
    strings("id", rows.map(String)),
    strings("source", source!),
    strings("target", target!),
    ...stat("mainstat", "Traffic", traffic),
    ...stat("secondarystat", "Latency", latency),
    ...stat("detail__errors", "Errors", errors),
  ];
  return Object.entries({ nodes, edges }).map(([name, fields]) =>
    createDataFrame({ name, fields, meta: { preferredVisualisationType: "nodeGraph" } }),
  );
}

const named = (columns: Column[], wanted: string) => columns.find(({ name }) => name === wanted);

const labelsOf = (tags: Column[], row: number): Record<string, string> =>
  Object.fromEntries(tags.map(({ name, values }) => [name, `${values[row] ?? ""}`]));

function timeOf(columns: Column[], example: string): Column {
  const time = columns.find(({ type }) => type === FieldType.time);
  if (!time) throw new Error(`This format needs a time column, such as ${example}.`);
  return time;
}

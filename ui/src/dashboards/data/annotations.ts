/** Runs a dashboard's annotation queries, whose events its charts mark. */

import type { ChartEvent } from "../../shared/charts/lines";
import { lineColor } from "./fields";
import { inText } from "./interpolate";
import { languageOf, textOf, type Annotation, type Model, type Panel, type Target } from "./model";
import { requestsOf, runPanel, withLabels, type Context, type Table, type TimeSeries } from "./queries";

/** More cannot be told apart on a chart. */
const EVENTS_MAX = 200;

export interface Annotated {
  filter?: Annotation["filter"];
  /** The latest first. */
  events: ChartEvent[];
  notes: string[];
}

const targetOf = ({ target, expr, step }: Annotation): Target => ({
  expr: target?.expr ?? expr,
  sql: target?.sql,
  interval: target?.interval || step || "60s",
});

/** Those that the node can run. It lists the others as ignored. */
export const annotationsOf = ({ annotations }: Model) =>
  (annotations?.list ?? []).filter((annotation) => {
    const language = annotation && !annotation.builtIn && languageOf(annotation.datasource);
    return language && textOf(targetOf(annotation), language).trim();
  });

export const eventsFor = ({ id }: Panel, all: Annotated[]) =>
  all.flatMap(({ filter, events }) =>
    !filter?.ids?.length || filter.ids.includes(id ?? NaN) !== Boolean(filter.exclude) ? events : [],
  );

/** A positive value is an event, and consecutive ones are one. */
function periodsOf({ times, values }: TimeSeries, step: number, isValueTime: boolean) {
  const found = values.flatMap((value, at) =>
    value !== null && value > 0 ? (isValueTime ? value / 1_000 : (times[at] ?? [])) : [],
  );
  const periods: { from: number; to: number }[] = [];
  for (const time of found.sort((a, b) => a - b)) {
    const last = periods.at(-1);
    if (last && time - last.to <= step) last.to = time;
    else periods.push({ from: time, to: time });
  }
  return periods;
}

/** The first time starts an event, a second one ends it, and the strings describe it. */
function eventsOfTable({ columns, rows }: Table): ChartEvent[] {
  const [start, end] = [...columns.keys()].filter((at) => columns[at]?.kind === "time");
  if (start === undefined) return [];
  return rows.map((row) => ({
    from: Number(row[start]),
    to: Number(row[end ?? start] ?? row[start]),
    text: row.filter((value, at) => value && columns[at]?.kind === "string").join(" · "),
  }));
}

export async function runAnnotation(
  annotation: Annotation,
  context: Context,
  signal?: AbortSignal,
): Promise<Annotated> {
  const { name = "", datasource, titleFormat, textFormat, tagKeys, useValueForTime, filter } = annotation;
  const panel = { type: "timeseries", datasource, targets: [targetOf(annotation)] };
  const { step = 0, language } = requestsOf(panel, context)[0] ?? {};
  const { series, lines, tables, notes } = await runPanel(panel, context, signal);
  const describe = (labels: Record<string, string>, line = "") => {
    const tags = `${tagKeys ?? ""}`.split(",").map((key) => key.trim() && `{{${key}}}`);
    const [title, text, ...rest] = [titleFormat, textFormat, ...tags].map((format) =>
      withLabels(inText(`${format ?? ""}`, context.bindings), labels),
    );
    return [title, text || line, ...rest].filter(Boolean).join(" · ");
  };
  const ofSeries = (one: TimeSeries) =>
    periodsOf(one, step, Boolean(useValueForTime)).map((period) => ({
      ...period,
      text: describe(one.labels),
    }));
  const ofLines = lines.map(({ time, text, labels }) => ({
    from: time,
    to: time,
    text: describe(labels, text),
  }));
  const found =
    language === "sql" ? tables.flatMap(eventsOfTable) : [...series.flatMap(ofSeries), ...ofLines];
  const color = lineColor(annotation.iconColor);
  const events = found
    .filter(({ from, to }) => to >= context.range.from && from <= context.range.to)
    .sort((a, b) => b.from - a.from)
    .map((event) => ({ ...event, text: event.text || `${name}`, color }));
  const cut = events.length > EVENTS_MAX ? [`only the latest ${EVENTS_MAX} events are shown`] : [];
  return { filter, events: events.slice(0, EVENTS_MAX), notes: [...notes, ...cut] };
}

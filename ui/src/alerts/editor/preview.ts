/** Evaluates a rule over the past, at the same intervals as the node will. */

import { newTarget } from "../../dashboards/data/model";
import { callApi, runPanel, selectorOf, type Result } from "../../dashboards/data/queries";
import { linesOf } from "../../dashboards/data/series";
import { post } from "../../shared/api/client";
import type { Schema } from "../../shared/api/types";
import type { Lines, Range } from "../../shared/charts/lines";
import { unitOfColumn } from "../../shared/charts/units";
import { longDuration } from "../../shared/format";
import { firing, OPERATORS, textOf, type Condition } from "./rules";

export interface Preview {
  lines: Lines;
  unit?: string;
  /** The evaluations, and the values that they returned for each set of labels. */
  times: number[];
  results: { name: string; values: Map<number, number | null> }[];
  notes: string[];
}

export type Timing = Pick<Schema["AlertRule"], "interval_seconds" | "for_seconds" | "keep_firing_seconds">;

/** A week of minutes, which is also about what Prometheus' API allows. */
const EVALUATIONS_MAX = 10_200;
const DRAWN_MAX = 50;

/** The part of a condition that its preview depends on. A threshold of SQL is applied afterwards. */
export const previewed = (condition: Condition): Condition =>
  condition.language === "sql" ? { ...condition, operator: "", threshold: 0 } : condition;

export async function preview(
  condition: Condition,
  { interval_seconds: step, for_seconds }: Timing,
  range: Range,
  now: number,
  signal: AbortSignal,
): Promise<Preview> {
  const to = Math.floor(Math.min(range.to, now) / step) * step;
  // An alert that fires at the start of the range has been pending before it.
  const wanted = Math.min(Math.floor((range.from - for_seconds) / step) * step, to);
  const from = Math.max(wanted, to - EVALUATIONS_MAX * step);
  const evaluate = condition.language === "sql" ? evaluateSql : evaluateSeries;
  const found = await evaluate(condition, { from, to }, step, signal);
  const first = found.times[0] ?? wanted;
  if (first > wanted) found.notes.push(`the preview covers only the last ${longDuration(range.to - first)}`);
  return found;
}

async function evaluateSql({ query: sql }: Condition, range: Range, step: number, signal: AbortSignal) {
  const request = { sql, ...range, interval_seconds: step };
  const { times, series, unit } = await post<Schema["RulePreview"]>("/v1/alerts/preview", request, signal);
  const results = series.map((one) => ({
    name: selectorOf(one.labels),
    values: new Map(one.times.map((time, at) => [time, one.values[at] ?? null])),
  }));
  const drawn = results.slice(0, DRAWN_MAX).map(({ name, values }) => ({
    name: name || "value",
    values: times.map((time) => values.get(time) ?? null),
  }));
  const notes = results.length > DRAWN_MAX ? [`only ${DRAWN_MAX} of ${results.length} series are drawn`] : [];
  return { lines: { times, series: drawn }, unit: unitOfColumn(unit, sql), times, results, notes };
}

/** The chart has the query without its threshold, and may be coarser. */
async function evaluateSeries(condition: Condition, range: Range, step: number, signal: AbortSignal) {
  const { language, query } = condition;
  const panel = { type: "timeseries", interval: `${step}s`, targets: [newTarget(language, query)] };
  const context = { range, now: range.to, bindings: new Map() };
  const grid = { start: `${range.from}`, end: `${range.to}`, step: `${step}` };
  // One after the other, so that an error is about the text that the user typed.
  const drawn = await runPanel(panel, context, signal);
  const whole = { query: textOf(condition), ...grid };
  const matching = await callApi<Result>(language, "query_range", whole, signal);
  const results = matching.data.result.map(({ metric = {}, values = [] }) => ({
    name: selectorOf(metric),
    values: new Map(values.map(([time, value]) => [Number(time), Number(value)])),
  }));
  return {
    lines: linesOf(panel, drawn, context.bindings),
    unit: drawn.series[0]?.unit,
    times: Array.from({ length: (range.to - range.from) / step + 1 }, (_, at) => range.from + at * step),
    results,
    notes: [...new Set([...drawn.notes, ...matching.notes])],
  };
}

/** When the rule would have fired since a time, the latest first. */
export function alertsOf({ times, results }: Preview, condition: Condition, timing: Timing, since: number) {
  const holds = (value?: number | null) =>
    value !== undefined && OPERATORS[condition.operator].holds(value ?? NaN, condition.threshold);
  return results
    .flatMap(({ name, values }) =>
      firing(times, (time) => holds(values.get(time)), timing).map((fired) => ({ ...fired, name })),
    )
    .filter(({ to }) => to >= since)
    .sort((a, b) => b.from - a.from);
}

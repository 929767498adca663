/** Evaluates a rule over the past. */

import { newTarget } from "../../dashboards/data/model";
import { requestsOf, runPanel, selectorOf } from "../../dashboards/data/queries";
import { linesOf } from "../../dashboards/data/series";
import type { Schema } from "../../shared/api/types";
import type { Lines, Range } from "../../shared/charts/lines";
import { longDuration } from "../../shared/format";
import { firing, OPERATORS, previewSql, textOf, type Condition } from "./rules";

export interface Preview {
  lines: Lines;
  unit?: string;
  /** Undefined if the rule cannot be evaluated over the past. */
  alerts?: (Range & { name: string })[];
  notes: string[];
}

export type Timing = Pick<Schema["AlertRule"], "interval_seconds" | "for_seconds" | "keep_firing_seconds">;

const POINTS = 1_000;
/** Few enough that a chart's bucket is not wider than the window. */
const WINDOWS_MAX = 300;

export async function preview(
  condition: Condition,
  timing: Timing,
  range: Range,
  now: number,
  signal: AbortSignal,
): Promise<Preview> {
  const { language, query, operator, threshold } = condition;
  const windowed = language === "sql" ? previewSql(query) : undefined;
  if (language === "sql" && !windowed) {
    const note = "a preview of SQL needs one SELECT with time > now() - SECONDS, without ORDER BY and LIMIT";
    return { lines: { times: [], series: [] }, notes: [note] };
  }
  const seconds = windowed?.windowSeconds ?? timing.interval_seconds;
  // An alert that fires at the start of the range has been pending before it.
  const from = Math.max(
    range.from - timing.for_seconds - seconds,
    windowed ? range.to - WINDOWS_MAX * seconds : 0,
  );
  const context = { range: { from, to: range.to }, now, bindings: new Map() };
  const panelOf = (text: string) => ({
    type: "timeseries",
    interval: `${seconds}s`,
    maxDataPoints: POINTS,
    targets: [newTarget(language, text)],
  });
  const panel = panelOf(windowed?.sql ?? query);
  // The node applies the threshold where it can, because the chart may lack some series.
  const [all, matching] = await Promise.all([
    runPanel(panel, context, signal),
    operator && !windowed ? runPanel(panelOf(textOf(condition)), context, signal) : undefined,
  ]);
  const series = windowed
    ? all.series
        .filter(
          ({ name }) =>
            name.endsWith("value") ||
            all.tables[0]!.columns.filter(({ kind }) => kind === "number").length === 1,
        )
        .map((one) => ({ ...one, times: one.times.map((time) => time + seconds) }))
    : all.series;
  const alerts = (matching?.series ?? series).flatMap(({ labels, times, values }) => {
    const active = values.map((value) =>
      value !== null && OPERATORS[operator].holds(value, threshold) ? value : null,
    );
    return firing(times, active, timing).map((fired) => ({ ...fired, name: selectorOf(labels) }));
  });
  const notes = [...new Set([...all.notes, ...(matching?.notes ?? [])])];
  const { step } = requestsOf(panel, context)[0]!;
  if (step > timing.interval_seconds) {
    const [used, real] = [step, timing.interval_seconds].map(longDuration);
    notes.push(`this is an estimate: it evaluates the rule every ${used}, not every ${real}`);
  }
  if (windowed) notes.push("windows without rows are taken as not firing");
  if (from > range.from) notes.push(`it covers only the last ${longDuration(range.to - from)}`);
  return {
    lines: linesOf(panel, { ...all, series }, context.bindings),
    unit: series[0]?.unit,
    alerts: alerts.filter(({ to }) => to >= range.from).sort((a, b) => b.from - a.from),
    notes,
  };
}

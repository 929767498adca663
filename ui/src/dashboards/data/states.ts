/** Turns a panel's results into the rows of a state timeline. */

import type { Value } from "../../shared/api/rows";
import { seriesColor } from "../../shared/charts/colors";
import type { Range } from "../../shared/charts/lines";
import { boundsOf, configOf, display, formatOf, mappingOf, thresholdsOf, type Bounds } from "./fields";
import type { Bindings } from "./interpolate";
import type { FieldConfig, Panel } from "./model";
import type { Field, PanelData, Table } from "./queries";
import { withNames } from "./transform";

export interface State extends Range {
  text: string;
  color: string;
}

export interface Timeline {
  name: string;
  states: State[];
}

type Source = Field & { times: number[]; values: Value[]; end?: number };

/** In a result without numbers, each string is a state that lasts until the next row. */
function sourcesOf({ columns, rows }: Table, end: number): Source[] {
  const time = columns.findIndex(({ kind }) => kind === "time");
  if (time < 0 || columns.some(({ kind }) => kind === "number")) return [];
  const sorted = rows.toSorted((a, b) => Number(a[time]) - Number(b[time]));
  const times = sorted.map((row) => Number(row[time]));
  return columns.flatMap((column, at) =>
    column.kind === "string" ? { ...column, times, values: sorted.map((row) => row[at] ?? null), end } : [],
  );
}

/** Without a mapping, all numbers between two thresholds are one state. */
function stateOf(value: Value, config: FieldConfig, bounds: Bounds): { text: string; color?: string } {
  const usesThresholds = (config.color?.mode ?? "thresholds") === "thresholds";
  const own = usesThresholds ? config : { ...config, thresholds: undefined };
  const [shown, steps] = [display(value, own, bounds), thresholdsOf(own, bounds)];
  if (typeof value !== "number" || steps.length < 2 || mappingOf(value, config)?.text) return shown;
  const least = steps.findLast((step) => value >= step.value)!.value;
  const format = formatOf(config);
  return { ...shown, text: least === -Infinity ? `< ${format(steps[1]!.value)}` : `≥ ${format(least)}` };
}

export function timelinesOf(panel: Panel, data: PanelData, bindings: Bindings, range: Range): Timeline[] {
  const sources: Source[] = [...data.series, ...data.tables.flatMap((table) => sourcesOf(table, range.to))];
  const numbers = data.series.flatMap(({ values }) => values);
  const palette = new Map<string, string>();
  const timelines = withNames(panel, sources).map((source) => {
    const { times, values } = source;
    const config = configOf(panel, source, bindings);
    const bounds = boundsOf(config, numbers);
    const end = source.end ?? (times.length > 1 ? 2 * times.at(-1)! - times.at(-2)! : range.to);
    const states: State[] = [];
    for (const [at, value] of config.custom?.hideFrom?.viz ? [] : values.entries()) {
      // Time without data has no state, unless the dashboard names one.
      if (value === null && !mappingOf(value, config)) continue;
      const { text, color } = stateOf(value, config, bounds);
      if (!color && !palette.has(text)) palette.set(text, seriesColor(palette.size));
      const [from, to, last] = [times[at]!, times[at + 1] ?? end, states.at(-1)];
      if (last?.text === text && last.to === from && panel.options?.mergeValues !== false) last.to = to;
      else states.push({ from, to, text, color: color ?? palette.get(text)! });
    }
    return { name: config.displayName, states };
  });
  return timelines.filter(({ states }) => states.length);
}

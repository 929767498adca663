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
  const [, first] = steps;
  if (typeof value !== "number" || !first || mappingOf(value, config)?.text) return shown;
  const reached = steps.slice(1).findLast((step) => value >= step.value);
  const format = formatOf(config);
  return { ...shown, text: reached ? `≥ ${format(reached.value)}` : `< ${format(first.value)}` };
}

export function timelinesOf(panel: Panel, data: PanelData, bindings: Bindings, range: Range): Timeline[] {
  const sources: Source[] = [...data.series, ...data.tables.flatMap((table) => sourcesOf(table, range.to))];
  const numbers = data.series.flatMap(({ values }) => values);
  const palette = new Map<string, string>();
  const colorOf = (text: string) => {
    const color = palette.get(text) ?? seriesColor(palette.size);
    palette.set(text, color);
    return color;
  };
  const timelines = withNames(panel, sources).map((source) => {
    const { times, values } = source;
    const config = configOf(panel, source, bindings);
    const bounds = boundsOf(config, numbers);
    const [latest, previous] = [times.at(-1) ?? 0, times.at(-2)];
    const end = source.end ?? (previous === undefined ? range.to : 2 * latest - previous);
    const states: State[] = [];
    for (const [at, from] of config.custom?.hideFrom?.viz ? [] : times.entries()) {
      const value = values[at] ?? null;
      // Time without data has no state, unless the dashboard names one.
      if (value === null && !mappingOf(value, config)) continue;
      const { text, color = colorOf(text) } = stateOf(value, config, bounds);
      const [to, last] = [times[at + 1] ?? end, states.at(-1)];
      if (last?.text === text && last.to === from && panel.options?.mergeValues !== false) last.to = to;
      else states.push({ from, to, text, color });
    }
    return { name: config.displayName, states };
  });
  return timelines.filter(({ states }) => states.length);
}

/** The data of a time series chart, and the arithmetic on it. */

export type Values = (number | null)[];

/** A y-axis with its scale. Series that have the same object share it. */
export interface Axis {
  format: (value: number | null) => string;
  /** Default: left. */
  side?: "left" | "right" | "hidden";
  /** By default, it has all values and zero. */
  min?: number;
  max?: number;
}

export interface Series {
  name: string;
  values: Values;
  /** A variable from style.css, or a CSS color. Defaults to the palette. */
  color?: string;
  /** Replaces the chart's own axis and unit. */
  axis?: Axis;
  isDashed?: boolean;
  /** Draws it below the axis. */
  isNegative?: boolean;
  /** Leaves it out of the chart's stack. */
  isUnstacked?: boolean;
  /** The opacity of the area below it. */
  fill?: number;
}

export interface Lines {
  /** Unix timestamps in seconds, ascending. */
  times: number[];
  series: Series[];
}

export interface Range {
  from: number;
  to: number;
}

export interface Threshold {
  value: number;
  color?: string;
}

/** Something that happened at one time or for a while, such as a deployment. */
export interface ChartEvent extends Range {
  text: string;
  color?: string;
}

export type Stacking = "normal" | "percent";

/** Beyond this, a chart is unreadable and slow. */
export const SERIES_MAX = 100;

const total = (known: number[]) => known.reduce((sum, value) => sum + value, 0);
const least = (known: number[]) => known.reduce((a, b) => Math.min(a, b));
const most = (known: number[]) => known.reduce((a, b) => Math.max(a, b));

/** By Grafana's IDs. `of` gets the values that are not null, at least one, and all values. */
export const REDUCERS = new Map<
  string,
  { name: string; of: (known: number[], all: Values) => number | null }
>([
  ["lastNotNull", { name: "latest", of: (known) => known.at(-1)! }],
  ["last", { name: "last", of: (_, all) => all.at(-1)! }],
  ["firstNotNull", { name: "first", of: (known) => known[0]! }],
  ["first", { name: "first", of: (_, all) => all[0]! }],
  ["min", { name: "min", of: least }],
  ["max", { name: "max", of: most }],
  ["mean", { name: "mean", of: (known) => total(known) / known.length }],
  ["sum", { name: "total", of: total }],
  ["count", { name: "count", of: (known) => known.length }],
  ["range", { name: "range", of: (known) => most(known) - least(known) }],
  ["diff", { name: "difference", of: (known) => known.at(-1)! - known[0]! }],
]);

/** Null if there are no values, or the reducer is unknown. */
export function reduce(values: Values, reducer: string): number | null {
  const known = values.filter((value) => value !== null);
  return known.length ? (REDUCERS.get(reducer)?.of(known, values) ?? null) : null;
}

/** The series that are drawn, in their order: those that are furthest from zero. */
export function largest<T extends { values: Values }>(series: T[]): T[] {
  if (series.length <= SERIES_MAX) return series;
  const peak = ({ values }: T) => values.reduce<number>((peak, it) => Math.max(peak, Math.abs(it ?? 0)), 0);
  const ranked = series.map((one) => ({ one, peak: peak(one) })).sort((a, b) => b.peak - a.peak);
  const kept = new Set(ranked.slice(0, SERIES_MAX).map(({ one }) => one));
  return series.filter((one) => kept.has(one));
}

/** Where a series is drawn. `below` is the index of the series that it stands on. */
export interface Layer {
  top: Values;
  below?: number;
}

/** Stacks series in their order, separately for each y-axis, and above and below zero. */
export function layers(series: Series[], stacking?: Stacking): Layer[] {
  const result: Layer[] = series.map(({ values, isNegative }) => ({
    top: isNegative ? values.map((value) => value && -value) : values,
  }));
  const stacked = stacking ? [...series.keys()].filter((at) => !series[at]!.isUnstacked) : [];
  const stacks = [...Map.groupBy(stacked, (at) => series[at]!.axis).values()].flatMap((own) => [
    ...Map.groupBy(own, (at) => Boolean(series[at]!.isNegative)).values(),
  ]);
  for (const stack of stacks) {
    for (const [place, index] of stack.entries()) {
      const [own, below] = [result[index]!.top, stack[place - 1]];
      const top = own.map((value, at) =>
        // A gap in one series must not tear those above it.
        stack.some((other) => series[other]!.values[at] !== null)
          ? (value ?? 0) + (below === undefined ? 0 : result[below]!.top[at]!)
          : null,
      );
      result[index] = { top, below };
    }
    const totals = stacking === "percent" ? result[stack.at(-1) ?? -1]?.top : undefined;
    for (const layer of totals ? stack.map((at) => result[at]!) : []) {
      layer.top = layer.top.map((value, at) => value && value / Math.abs(totals![at]!));
    }
  }
  return result;
}

/** A series' values `offset` seconds before each of the `times`, from the nearest point of `earlier`. */
export function earlierValues(name: string, times: number[], earlier: Lines, offset: number): Values {
  const values = earlier.series.find((series) => series.name === name)?.values ?? [];
  const [first = 0, second = Infinity] = earlier.times.length > 1 ? earlier.times : times;
  const step = second - first;
  let at = 0;
  return times.map((time) => {
    const distance = (index: number) => Math.abs((earlier.times[index] ?? Infinity) + offset - time);
    while (distance(at + 1) < distance(at)) at += 1;
    return distance(at) <= Math.abs(step) / 2 ? (values[at] ?? null) : null;
  });
}

/** Where a part of a range is drawn, in CSS percentages. */
export function placeIn({ from, to }: Range, part: Range): { left: string; width: string } {
  const at = (time: number) => 100 * Math.min(Math.max((time - from) / (to - from), 0), 1);
  return { left: `${at(part.from)}%`, width: `${at(part.to) - at(part.from)}%` };
}

/** A row for each time, with the unformatted values of all series. */
export const tableOf = ({ times, series }: Lines) => ({
  columns: [{ name: "time", kind: "time" }, ...series],
  rows: times.map((time, at) => [time, ...series.map(({ values }) => values[at] ?? null)]),
});

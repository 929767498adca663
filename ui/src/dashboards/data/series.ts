/** Turns a panel's series into the data of a chart or a heat map. */

import type { Lines, Series } from "../../shared/charts/lines";
import { configOf, lineColor } from "./fields";
import type { Bindings } from "./interpolate";
import type { Panel } from "./model";
import type { PanelData, TimeSeries } from "./queries";
import { withNames } from "./transform";

function aligned(series: TimeSeries[]) {
  const times = [...new Set([...new Set(series.map(({ times }) => times))].flat())].sort((a, b) => a - b);
  const valuesOf = (one: TimeSeries) => {
    const byTime = new Map(one.times.map((time, at) => [time, one.values[at]]));
    return times.map((time) => byTime.get(time) ?? null);
  };
  return { times, valuesOf };
}

export function linesOf(panel: Panel, data: PanelData, bindings: Bindings): Lines {
  const { times, valuesOf } = aligned(data.series);
  const series = withNames(panel, data.series).flatMap((one): Series[] => {
    const { displayName: name, unit, color, custom } = configOf(panel, one, bindings);
    if (custom?.hideFrom?.viz || one.values.every((value) => value === null)) return [];
    const { mode, group } = custom?.stacking ?? {};
    const isUnstacked = mode === "none" || group !== panel.fieldConfig?.defaults?.custom?.stacking?.group;
    return [
      {
        name,
        values: valuesOf(one),
        unit,
        color: color?.mode === "fixed" ? lineColor(color.fixedColor) : undefined,
        isNegative: custom?.transform === "negative-Y",
        isDashed: ["dash", "dot"].includes(custom?.lineStyle?.fill ?? ""),
        isUnstacked,
        // Half as strong as in Grafana, like the UI's other charts.
        fill: typeof custom?.fillOpacity === "number" ? custom.fillOpacity / 200 : undefined,
      },
    ];
  });
  return { times, series };
}

/** A series for each bucket, the lowest first. Prometheus' buckets include all those below them. */
export function bucketsOf({ series }: PanelData): Lines {
  const { times, valuesOf } = aligned(series);
  const bound = ({ labels, name }: TimeSeries) => Number((labels.le ?? name).replace("Inf", "Infinity"));
  const sorted = series.toSorted((a, b) => bound(a) - bound(b) || 0);
  const totals = sorted.map(valuesOf);
  const isCumulative = series.every(({ labels }) => labels.le !== undefined);
  const own = (index: number) =>
    totals[index]!.map(
      (value, at) => value && Math.max(value - (isCumulative ? (totals[index - 1]?.[at] ?? 0) : 0), 0),
    );
  return {
    times,
    series: sorted.map(({ labels, name }, index) => ({ name: labels.le ?? name, values: own(index) })),
  };
}

/** Turns a panel's series into the data of a chart or a heat map. */

import type { Axis, Lines, Series } from "../../shared/charts/lines";
import { areConfusable, configOf, formatOf, lineColor } from "./fields";
import type { Bindings } from "./interpolate";
import type { FieldConfig, Panel } from "./model";
import { inBucketOrder } from "./buckets";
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

/** As in Grafana, each unit and range has its own axis: the first on the left, and others on the right. */
function axisAmong(axes: Map<string, Axis>, config: FieldConfig): Axis {
  const { unit, min, max, custom: { axisPlacement: placement = "auto" } = {} } = config;
  const key = JSON.stringify([unit || "short", min, max, placement === "left" ? "auto" : placement]);
  const isLeftTaken = [...axes.values()].some(({ side }) => side === "left");
  const side =
    (["left", "right", "hidden"] as const).find((it) => it === placement) ?? (isLeftTaken ? "right" : "left");
  if (!axes.has(key))
    axes.set(key, { format: formatOf(config), side, min: min ?? undefined, max: max ?? undefined });
  return axes.get(key)!;
}

export function linesOf(panel: Panel, data: PanelData, bindings: Bindings): Lines {
  const { times, valuesOf } = aligned(data.series);
  const axes = new Map<string, Axis>();
  const colors = new Set<string>();
  const series = withNames(panel, data.series).flatMap((one): Series[] => {
    const config = configOf(panel, one, bindings);
    const { displayName: name, color, custom } = config;
    if (custom?.hideFrom?.viz || one.values.every((value) => value === null)) return [];
    const { mode, group } = custom?.stacking ?? {};
    const isUnstacked = mode === "none" || group !== panel.fieldConfig?.defaults?.custom?.stacking?.group;
    const [axis, isNegative] = [axisAmong(axes, config), custom?.transform === "negative-Y"];
    // The minimum is that of the values before they are mirrored.
    if (isNegative) axis.min = undefined;
    const fixed = color?.mode === "fixed" ? `${color.fixedColor}` : "";
    const isDistinct = ![...colors].some((other) => areConfusable(fixed, other));
    if (isDistinct) colors.add(fixed);
    return [
      {
        name,
        values: valuesOf(one),
        axis,
        color: isDistinct ? lineColor(fixed) : undefined,
        isNegative,
        isDashed: ["dash", "dot"].includes(custom?.lineStyle?.fill ?? ""),
        isUnstacked,
        // Half as strong as in Grafana, like the UI's other charts.
        fill: typeof custom?.fillOpacity === "number" ? custom.fillOpacity / 200 : undefined,
      },
    ];
  });
  return { times, series };
}

/** A series for each bucket, the lowest first. */
export function bucketsOf({ series }: PanelData): Lines {
  const { times, valuesOf } = aligned(series);
  const buckets = inBucketOrder(series).map((one) => ({
    name: one.labels.le ?? one.name,
    values: valuesOf(one),
  }));
  return { times, series: buckets };
}

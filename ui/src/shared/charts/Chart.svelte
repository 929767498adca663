<!--
  Time series chart with a legend, drawn from plain data. ChartPanel adds a title, loading and the menu.
  Dragging sets the page's time range; double-clicking zooms out by 2x.
-->
<script lang="ts" module>
  import type { Axis, ChartEvent, Lines, Range, Stacking, Threshold } from "./lines";

  export interface ChartOptions {
    /** An ID from units.ts, such as "µs", "percentunit" or "decbytes". */
    unit?: string;
    /** Replaces the unit's format. */
    format?: (value: number | null) => string;
    /** In pixels. "fill" takes what the legend leaves of a flex column. */
    height?: number | "fill";
    /** Overrides the page's time range and disables drag-to-zoom. */
    within?: Range;
    /** Shaded, such as the time of an incident. */
    marked?: Range | Range[];
    /** On the first series' axis. */
    thresholds?: Threshold[];
    events?: ChartEvent[];
    /** Draws bars, which are counts per bucket and stacked unless `reducers` is set. */
    bars?: boolean;
    stacking?: Stacking;
    /** The ends of the y-axis. By default, it has all values and zero. */
    min?: number;
    max?: number;
    /** The legend's figures; see lines.ts. Several make it a table, and none hide it. */
    reducers?: string[];
    /** Drawn dashed, `offset` seconds later. */
    earlier?: { lines: Lines; offset: number };
  }
</script>

<script lang="ts">
  import { untrack } from "svelte";
  import { MediaQuery } from "svelte/reactivity";
  import uPlot from "uplot";
  import "uplot/dist/uPlot.min.css";

  import { dateTime, pastTime } from "../format";
  import { clock } from "../state/clock.svelte";
  import { preferences } from "../state/preferences.svelte";
  import { view } from "../state/view.svelte";
  import { color, faded, seriesColor } from "./colors";
  import Events from "./Events.svelte";
  import Legend from "./Legend.svelte";
  import { earlierValues, largest, layers, reduce, REDUCERS, type Series } from "./lines";
  import Markers from "./Markers.svelte";
  import { formatIn } from "./units";

  /** `label` is the accessible name. */
  let props: ChartOptions & Lines & { label: string } = $props();
  const { label, times, height = 150, within, bars = false, earlier, thresholds = [] } = $derived(props);

  /** Half a label's width, in pixels. Labels closer than this to the edge are hidden. */
  const LABEL = 18;
  /** The lines that the legend's colors still tell apart. With more, the hovered one is named. */
  const DISTINCT_MAX = 5;
  const POWERS_OF_TWO = Array.from({ length: 70 }, (_, at) => 2 ** (at - 6));

  let box: HTMLDivElement;
  let width = $state(0);
  let available = $state(0);
  /** The widths of the y-axes on either side of the plot, in pixels. */
  let left = $state(62);
  let right = $state(0);
  let chart = $state.raw<uPlot>();
  /** Indexes of the hovered point and of the nearest series. */
  let at = $state<number | null>(null);
  let nearest = $state<number | null>(null);
  /** The names of the series that the user has chosen in the legend. */
  let chosen = $state.raw<string[]>([]);

  const isDark = new MediaQuery("(prefers-color-scheme: dark)");
  const ownAxis = $derived<Axis>({
    format: props.format ?? formatIn(props.unit),
    min: props.min,
    max: props.max,
  });
  const axisOf = ({ axis }: Series) => axis ?? ownAxis;
  const isCounts = $derived(bars && !props.reducers);
  const stacking = $derived(props.stacking ?? (isCounts ? "normal" : undefined));
  const reducers = $derived(props.reducers ?? [isCounts ? "sum" : "lastNotNull"]);
  const range = $derived((void times, within ?? clock.range(view.time)));
  const pixels = $derived(height === "fill" ? Math.max(available, 40) : height);

  const listed = $derived(
    largest(props.series).map((one, index) => ({ ...one, color: one.color ?? seriesColor(index) })),
  );
  const shown = $derived.by(() => {
    const some = listed.filter(({ name }) => chosen.includes(name));
    return some.length ? some : listed;
  });
  // The first count, which is the most serious, is on top.
  const current = $derived(isCounts ? shown.toReversed() : shown);
  const axes = $derived([...new Set(current.map(axisOf))]);
  const scaleOf = (one: Series) => `y${axes.indexOf(axisOf(one))}`;
  const before = $derived(
    earlier
      ? current.map((one) => ({
          ...one,
          values: earlierValues(one.name, times, earlier.lines, earlier.offset),
        }))
      : [],
  );
  const stack = $derived(layers(current, stacking));
  const data = $derived([times, ...[...stack, ...layers(before, stacking)].map(({ top }) => top)]);
  /** What uPlot cannot change in an existing chart. */
  const structure = $derived(
    JSON.stringify([
      current.map((one) => ({ ...one, values: 0, axis: [scaleOf(one), axisOf(one).side] })),
      [before.length, bars, stacking, preferences.theme, isDark.current],
    ]),
  );

  function axisStyle(): uPlot.Axis {
    return {
      stroke: color(box, "--quiet"),
      font: "11px Inter, system-ui, sans-serif",
      grid: { stroke: color(box, "--line"), width: 1 },
      ticks: { show: false },
    };
  }

  /** The least distance between labels, in pixels. Steps of 30 seconds or less have wider labels. */
  function timeSpace(_: uPlot, __: number, from: number, to: number, pixels: number) {
    const [withMinutes, withSeconds] = [50, 64];
    return (30 * pixels) / (to - from) >= withMinutes ? withSeconds : withMinutes;
  }

  function timeLabels(plot: uPlot, splits: number[], _: number, __: number, step: number) {
    return splits.map((seconds) => {
      const room = ((range.to - seconds) / (range.to - range.from)) * (plot.width - left - right) + right;
      if (room < LABEL) return null;
      const text = dateTime(seconds, preferences.zone);
      return step >= 86_400 ? text.slice(5, 10) : step >= 60 ? text.slice(11, 16) : text.slice(11);
    });
  }

  function valueRange(index: number, least: number | null, most: number | null): uPlot.Range.MinMax {
    const { min, max } = axes[index] ?? ownAxis;
    const limits = axes[index] === axisOf(listed[0]!) ? thresholds.map(({ value }) => value) : [];
    const all = [0, least ?? 0, most ?? 0, ...limits];
    const [low, high] = [Math.min(...all), Math.max(...all)];
    if (stacking === "percent") return [low < 0 ? -1 : 0, 1];
    return [min ?? low * 1.08, max ?? (high || (low ? 0 : 1)) * 1.08];
  }

  function valueAxis({ side, format }: Axis, index: number): uPlot.Axis {
    const isPercent = stacking === "percent";
    return {
      ...axisStyle(),
      scale: `y${index}`,
      show: side !== "hidden",
      side: side === "right" ? 1 : 3,
      space: 34,
      size: (_, labels) =>
        Math.min(Math.max(62, ...(labels ?? []).map((text) => text.length * 6.2 + 14)), 130),
      // The format may change while the chart exists.
      values: (_, splits) =>
        splits.map(isPercent ? formatIn("percentunit") : (axes[index]?.format ?? format)),
      ...(index > 0 && { grid: { show: false } }),
      ...(!isPercent && format(2_048).includes("Ki") && { incrs: POWERS_OF_TWO }),
    };
  }

  function style(one: (typeof current)[number], index: number): uPlot.Series {
    const stroke = color(box, one.color);
    if (bars) {
      const edge = (layer?: number) => ({
        unit: 1 as const,
        values: () => times.map((_, at) => stack[layer ?? -1]?.top[at] ?? 0),
      });
      const disp = { y0: edge(stack[index]!.below), y1: edge(index) };
      const paths = uPlot.paths.bars!({ size: [0.8], align: 1, disp });
      return { scale: scaleOf(one), fill: stroke, width: 0, paths, points: { show: false } };
    }
    const opacity = one.fill ?? (stacking && !one.isUnstacked ? 0.3 : current.length === 1 ? 0.1 : 0);
    return {
      scale: scaleOf(one),
      stroke,
      width: current.length > DISTINCT_MAX ? 1.1 : 1.6,
      dash: one.isDashed ? [6, 5] : undefined,
      fill: opacity ? faded(stroke, opacity) : undefined,
      // Draw point markers only when the data is sparse.
      points: { size: 6, space: 30, filter: isolatedPoints },
    };
  }

  /** A value between two gaps has no line. */
  function isolatedPoints(plot: uPlot, index: number, isSparse: boolean) {
    const values = plot.data[index]!;
    const isAlone = (at: number) => values[at] != null && values[at - 1] == null && values[at + 1] == null;
    return isSparse ? null : [...times.keys()].filter(isAlone);
  }

  function options(): uPlot.Options {
    const dashed = (one: (typeof before)[number]): uPlot.Series => ({
      scale: scaleOf(one),
      stroke: faded(color(box, one.color), 0.6),
      width: 1.2,
      dash: [3, 4],
      points: { show: false },
    });
    const scales = axes.map((_, index): [string, uPlot.Scale] => [
      `y${index}`,
      { range: (_, least, most) => valueRange(index, least, most) },
    ]);
    return {
      width: box.clientWidth,
      height: pixels,
      padding: [8, 4, 0, 0],
      legend: { show: false },
      focus: { alpha: 0.25 },
      cursor: {
        sync: { key: "time" },
        y: false,
        points: { size: bars || current.length > DISTINCT_MAX ? 0 : 7 },
        focus: { prox: current.length > DISTINCT_MAX && !bars ? 20 : -1 },
        drag: { setScale: false },
      },
      scales: { x: { range: () => [range.from, range.to] }, ...Object.fromEntries(scales) },
      axes: [{ ...axisStyle(), size: 24, values: timeLabels, space: timeSpace }, ...axes.map(valueAxis)],
      series: [{}, ...current.map(style), ...before.map(dashed)],
      bands: stack.flatMap(({ below }, index): uPlot.Band[] =>
        below === undefined || bars
          ? []
          : [{ series: [index + 1, below + 1], dir: current[index]!.isNegative ? 1 : -1 }],
      ),
      hooks: {
        setCursor: [(plot) => (at = plot.cursor.idx ?? null)],
        setSeries: [(plot, index) => (nearest = plot.cursor.event && index ? index - 1 : null)],
        setSelect: [selected],
        drawAxes: [shade],
        draw: [drawThresholds, measure],
      },
    };
  }

  function shade({ ctx, bbox, valToPos }: uPlot) {
    const x = (time: number) => valToPos(Math.min(Math.max(time, range.from), range.to), "x", true);
    ctx.save();
    for (const { from, to } of [props.marked ?? []].flat()) {
      ctx.fillStyle = faded(color(box, "--bad"), 0.13);
      if (to >= range.from && from <= range.to)
        ctx.fillRect(x(from), bbox.top, Math.max(x(to) - x(from), 2), bbox.height);
    }
    ctx.restore();
  }

  function measure({ bbox, width }: uPlot) {
    left = bbox.left / devicePixelRatio;
    right = width - left - bbox.width / devicePixelRatio;
  }

  function drawThresholds({ ctx, bbox, valToPos, scales }: uPlot) {
    const scale = listed[0] && scaleOf(listed[0]);
    if (!scale || !scales[scale]) return;
    ctx.save();
    ctx.setLineDash([5 * devicePixelRatio, 4 * devicePixelRatio]);
    ctx.lineWidth = devicePixelRatio;
    for (const threshold of thresholds) {
      const y = valToPos(threshold.value, scale, true);
      if (y < bbox.top || y > bbox.top + bbox.height) continue;
      ctx.strokeStyle = color(box, threshold.color ?? "--bad");
      ctx.stroke(new Path2D(`M${bbox.left} ${y}h${bbox.width}`));
    }
    ctx.restore();
  }

  function selected(plot: uPlot) {
    const { left, width } = plot.select;
    if (width < 4) return;
    const [from, to] = [plot.posToVal(left, "x"), plot.posToVal(left + width, "x")];
    plot.setSelect({ left: 0, top: 0, width: 0, height: 0 }, false);
    if (!within) view.setTime({ from: Math.floor(from), to: Math.ceil(to) });
  }

  function widen() {
    if (within) return;
    const { from, to } = range;
    view.setTime({ from: from - (to - from) / 2, to: Math.min(to + (to - from) / 2, clock.now()) });
  }

  $effect(() => {
    void structure;
    const made = untrack(() => new uPlot(options(), data as uPlot.AlignedData, box));
    chart = made;
    return () => made.destroy();
  });
  $effect(() => {
    void [preferences.zone, range, axes, thresholds, props.marked];
    const [plot, values] = [chart, data as uPlot.AlignedData];
    untrack(() => plot?.setData(values));
  });
  $effect(() => {
    const [plot, size] = [chart, { width, height: pixels }];
    if (width > 0) untrack(() => plot?.setSize(size));
  });

  function choose(index: number, isAdded: boolean) {
    const [{ name }, names] = [listed[index]!, shown.map(({ name }) => name)];
    if (isAdded) chosen = names.includes(name) ? names.filter((it) => it !== name) : [...names, name];
    else chosen = names.length === 1 && names[0] === name ? [] : [name];
  }

  function focus(index: number | null) {
    const place = index === null ? -1 : current.indexOf(listed[index]!);
    chart?.setSeries(place < 0 ? null : place + 1, { focus: true }, false);
  }

  const hovered = $derived(at !== null && times[at] ? at : null);
  const figure = (one: Series, reducer: string, isFirst: boolean) =>
    axisOf(one).format(
      isFirst && hovered !== null ? (one.values[hovered] ?? null) : reduce(one.values, reducer),
    );
  const entries = $derived(
    listed.map((one) => {
      const past = before.find(({ name }) => name === one.name);
      const figures = reducers.map((reducer, place) => {
        const [now, then] = [one, past].map((it) => it && figure(it, reducer, place === 0));
        return then ? `${now} (was ${then})` : now!;
      });
      const hint = axisOf(one).side === "right" ? "right axis" : "";
      return { name: one.name, hint, color: one.color, isHidden: !shown.includes(one), figures };
    }),
  );
  const headings = $derived(
    reducers.map((reducer, place) =>
      place === 0 && hovered !== null
        ? pastTime(times[hovered]!, preferences.zone)
        : (REDUCERS.get(reducer)?.name ?? reducer),
    ),
  );
  const note = $derived(
    listed.length < props.series.length ? `Only the ${listed.length} largest of ${props.series.length}` : "",
  );
  const summary = $derived.by(() => {
    const reducer = isCounts ? "sum" : "lastNotNull";
    const describe = (one: Series) =>
      `${one.name}: ${REDUCERS.get(reducer)!.name} ${figure(one, reducer, false)}`;
    return shown.length > DISTINCT_MAX ? `${shown.length} series` : shown.map(describe).join(", ");
  });
  const tip = $derived(hovered === null ? undefined : current[nearest ?? -1]);
  /** The position of the span that the user came from, as a share of the range. */
  const moment = $derived((Number(view.get("moment")) / 1e6 - range.from) / (range.to - range.from));
</script>

{#if view.page === "service"}<Markers service={view.subject} {range} height={pixels} {left} />{/if}
<div
  class={["chart", { fill: height === "fill" }]}
  role="img"
  aria-label="{label}. {summary}"
  ondblclick={widen}
  bind:clientWidth={width}
  bind:clientHeight={available}
>
  <div bind:this={box}></div>
  {#if props.events?.length}
    <div class="plot" style:left="{left}px" style:right="{right + 10}px">
      <Events events={props.events} {range} />
    </div>
  {/if}
  {#if moment > 0 && moment < 1}
    <span class="moment" style:left="{left + moment * (width - left - right - 10)}px"></span>
  {/if}
  {#if tip}
    <span class="tip" style:left="{left + 6}px">{tip.name} <b>{figure(tip, "", true)}</b></span>
  {/if}
</div>
{#if reducers.length}
  <Legend {label} {entries} {headings} {note} {choose} {focus} />
{:else if note}
  <p class="warn note">{note}</p>
{/if}

<style>
  .plot {
    position: absolute;
    top: 0;
    bottom: 24px;
    pointer-events: none;
  }
  .moment {
    position: absolute;
    top: 8px;
    bottom: 24px;
    border-left: 1.5px dashed var(--text);
    pointer-events: none;
  }
  .chart {
    position: relative;
    min-width: 0;
    overflow: hidden;
    padding-right: 10px;
  }
  .fill {
    flex: 1 1 0;
    min-height: 0;
  }
  .tip {
    position: absolute;
    top: 2px;
    max-width: 75%;
    padding: 1px 8px;
    border: 1px solid var(--line);
    border-radius: 6px;
    background: var(--surface);
    font-size: 12.5px;
    overflow-wrap: anywhere;
    pointer-events: none;
  }
  .note {
    padding: 0 14px 8px;
    font-size: 12.5px;
  }
</style>

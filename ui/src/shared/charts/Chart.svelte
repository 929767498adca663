<!-- Time series chart. Dragging sets the page's time range; double-clicking zooms out by 2x. -->
<script lang="ts">
  import uPlot from "uplot";
  import "uplot/dist/uPlot.min.css";

  import { clockTime, dateTime } from "../format";
  import { clock } from "../state/clock.svelte";
  import { preferences } from "../state/preferences.svelte";
  import { view } from "../state/view.svelte";
  import { color, faded } from "./colors";
  import Markers from "./Markers.svelte";

  interface Series {
    name: string;
    values: (number | null)[];
    /** CSS variable from style.css. Defaults to the series palette. */
    color?: string;
  }
  interface Props {
    /** Accessible label. */
    label: string;
    /** Unix timestamps in seconds, ascending. */
    times: number[];
    series: Series[];
    format: (value: number | null) => string;
    height?: number;
    /** Overrides the page's time range and disables drag-to-zoom. */
    within?: { from: number; to: number };
    /** Draws counts per bucket as stacked bars. The legend then shows totals. */
    bars?: boolean;
  }
  let { label, times, series, format, height = 150, within, bars = false }: Props = $props();

  let box: HTMLDivElement;
  let width = $state(0);
  let chart: uPlot | undefined;
  /** Index of the hovered point. */
  let at = $state<number | null>(null);

  const lineColor = (index: number) => series[index]?.color ?? `--series-${(index % 5) + 1}`;
  const names = $derived(series.map(({ name }) => name).join("\n"));
  /** The tops of a series' bars, which stand on those of the series after it. */
  const stacked = (index: number) =>
    times.map((_, at) => series.slice(index).reduce((sum, { values }) => sum + (values[at] ?? 0), 0));
  const data = $derived([
    times,
    ...series.map(({ values }, index) => (bars ? stacked(index) : values)),
  ] as uPlot.AlignedData);
  const range = $derived((void times, within ?? clock.range(view.time)));

  function axis(): uPlot.Axis {
    const line = color(box, "--line");
    return {
      stroke: color(box, "--quiet"),
      font: "11px Inter, system-ui, sans-serif",
      grid: { stroke: line, width: 1 },
      ticks: { show: false },
    };
  }

  /** Width of the y-axis, in pixels. */
  const SCALE = 62;
  /** Half a label's width, in pixels. Labels closer than this to the edge are hidden. */
  const LABEL = 18;

  function timeLabels(plot: uPlot, splits: number[], _: number, __: number, step: number) {
    return splits.map((seconds) => {
      const left = ((range.to - seconds) / (range.to - range.from)) * (plot.width - SCALE);
      if (left < LABEL) return null;
      const text = dateTime(seconds, preferences.zone);
      return step >= 86_400 ? text.slice(5, 10) : step >= 60 ? text.slice(11, 16) : text.slice(11);
    });
  }

  function options(): uPlot.Options {
    return {
      width: box.clientWidth,
      height,
      padding: [8, 4, 0, 0],
      legend: { show: false },
      cursor: { sync: { key: "time" }, y: false, points: { size: bars ? 0 : 7 }, drag: { setScale: false } },
      scales: {
        x: { range: () => [range.from, range.to] },
        y: { range: (_, least, most) => [Math.min(least, 0) * 1.08, Math.max(most || 1, 0) * 1.08] },
      },
      axes: [
        { ...axis(), size: 24, values: timeLabels },
        { ...axis(), size: SCALE, values: (_, splits) => splits.map(format), space: 34 },
      ],
      series: [
        {},
        ...series.map((_, index) => {
          const stroke = color(box, lineColor(index));
          if (bars) {
            const edge = (index: number) => ({ unit: 1 as const, values: () => stacked(index) });
            const disp = { y0: edge(index + 1), y1: edge(index) };
            const paths = uPlot.paths.bars!({ size: [0.8], align: 1, disp });
            return { fill: stroke, width: 0, paths, points: { show: false } };
          }
          const fill = series.length === 1 ? faded(stroke, 0.1) : undefined;
          // Draw point markers only when the data is sparse.
          return { stroke, width: 1.6, fill, points: { size: 6, space: 30 } };
        }),
      ],
      hooks: {
        setCursor: [(plot) => (at = plot.cursor.idx ?? null)],
        setSelect: [selected],
      },
    };
  }

  function selected(plot: uPlot) {
    const { left, width } = plot.select;
    if (width < 4 || within) return;
    const [from, to] = [plot.posToVal(left, "x"), plot.posToVal(left + width, "x")];
    plot.setSelect({ left: 0, top: 0, width: 0, height: 0 }, false);
    view.setTime({ from: Math.floor(from), to: Math.ceil(to) });
  }

  function widen() {
    if (within) return;
    const { from, to } = range;
    view.setTime({ from: from - (to - from) / 2, to: Math.min(to + (to - from) / 2, clock.now()) });
  }

  // Recreate the chart when its series or colors change; new data only triggers a redraw.
  $effect(() => {
    void [names, preferences.theme, preferences.zone, height];
    const made = new uPlot(options(), [[]], box);
    chart = made;
    const dark = matchMedia("(prefers-color-scheme: dark)");
    const recolor = () => (made.destroy(), (chart = new uPlot(options(), data, box)));
    dark.addEventListener("change", recolor);
    return () => {
      dark.removeEventListener("change", recolor);
      chart?.destroy();
    };
  });
  $effect(() => {
    void [names, preferences.theme, preferences.zone, range];
    chart?.setData(data);
  });
  $effect(() => {
    if (width > 0) chart?.setSize({ width, height });
  });

  /** What the legend shows unless a point is hovered. */
  const kind = $derived(bars ? "total" : "latest");
  const overall = (values: Series["values"]) =>
    bars
      ? values.reduce((sum, value) => sum! + (value ?? 0), 0)
      : (values.findLast((value) => value !== null) ?? null);
  const summary = $derived(
    series.map(({ name, values }) => `${name}: ${kind} ${format(overall(values))}`).join(", "),
  );
  /** The position of the span that the user came from, as a share of the range. */
  const moment = $derived((Number(view.get("moment")) / 1e6 - range.from) / (range.to - range.from));
</script>

{#if view.page === "service"}<Markers service={view.subject} {range} {height} left={SCALE} />{/if}
<div class="chart" role="img" aria-label="{label}. {summary}" ondblclick={widen} bind:clientWidth={width}>
  <div bind:this={box}></div>
  {#if moment > 0 && moment < 1}
    <span class="moment" style:left="{SCALE + moment * (width - SCALE - 14)}px"></span>
  {/if}
</div>
<div class="legend" aria-hidden="true">
  {#each series as { name, values }, index (index)}
    <span>
      <i style:background="var({lineColor(index)})"></i>{name}
      <b>{format(at === null ? overall(values) : (values[at] ?? null))}</b>
    </span>
  {/each}
  <span class="quiet when">
    {at !== null && times[at] ? clockTime(times[at]!, preferences.zone) : kind}
  </span>
</div>

<style>
  .moment {
    position: absolute;
    top: 8px;
    bottom: 24px;
    border-left: 1.5px dashed var(--text);
    pointer-events: none;
  }
  .when {
    margin-left: auto;
  }
  .chart {
    position: relative;
    min-width: 0;
    overflow: hidden;
    padding-right: 10px;
  }
  .legend {
    display: flex;
    flex-wrap: wrap;
    gap: 2px 16px;
    padding: 2px 14px 12px;
    font-size: 12.5px;
    overflow-wrap: anywhere;
  }
  i {
    display: inline-block;
    width: 10px;
    height: 3px;
    margin-right: 6px;
    border-radius: 2px;
    vertical-align: middle;
  }
  b {
    font-weight: 600;
  }
</style>

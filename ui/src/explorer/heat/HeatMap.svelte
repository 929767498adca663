<!--
  Latency heat map: darker cells hold more requests. Errors have their own row at the top. Dragging selects a
  region.
-->
<script lang="ts">
  import { color } from "../../shared/charts/colors";
  import { amount, clockTime, dateTime, duration, pastTime } from "../../shared/format";
  import { preferences } from "../../shared/state/preferences.svelte";
  import type { Box } from "../box";
  import { cellAt, cellBox, hull, labeledRows, cellBounds, type Cell } from "./cells";
  import type { Heat } from "./heat";

  interface Props {
    heat: Heat;
    /** Displayed time range, in Unix seconds. */
    range: { from: number; to: number };
    box: Box | undefined;
    /** What is counted. */
    noun: string;
    select: (box: Box | undefined) => void;
  }
  let { heat, range, box, noun, select }: Props = $props();

  const HEIGHT = 170;
  const LEFT = 62;
  const BOTTOM = 20;

  let canvas: HTMLCanvasElement;
  let width = $state(0);
  /** The hovered cell, and the cell where the drag started. */
  let at = $state<Cell>();
  let pressed = $state<Cell>();

  const area = $derived({ left: LEFT, width: Math.max(width - LEFT, 1), height: HEIGHT - BOTTOM });
  const marked = $derived(pressed && at ? cellBox(heat, hull(pressed, at)) : box);

  function draw() {
    const scale = devicePixelRatio;
    canvas.width = width * scale;
    canvas.height = HEIGHT * scale;
    const context = canvas.getContext("2d");
    if (!context) return;
    context.scale(scale, scale);
    context.font = "11px Inter, system-ui, sans-serif";
    drawCells(context);
    drawLabels(context);
  }

  function drawCells(context: CanvasRenderingContext2D) {
    // A square root scale keeps outliers visible next to cells with thousands of requests.
    const shade = (count: number, most: number) => 0.15 + 0.85 * Math.sqrt(count / most);
    const most = Math.max(2, ...heat.counts.flat());
    const mostErrors = Math.max(2, ...heat.errors);
    const fill = (cell: Cell, count: number, most: number) => {
      if (!count) return;
      const { x, y, width, height } = cellBounds(heat, range, area, cell);
      context.globalAlpha = shade(count, most);
      context.fillRect(x, y, Math.max(width - 1, 1), height - 1);
    };
    context.fillStyle = color(canvas.parentElement!, "--series-1");
    heat.counts.forEach((rows, column) => rows.forEach((count, row) => fill({ column, row }, count, most)));
    context.fillStyle = color(canvas.parentElement!, "--bad");
    heat.errors.forEach((count, column) => fill({ column, row: "errors" }, count, mostErrors));
    context.globalAlpha = 1;
  }

  function drawLabels(context: CanvasRenderingContext2D) {
    context.fillStyle = color(canvas.parentElement!, "--quiet");
    context.textBaseline = "middle";
    context.textAlign = "right";
    const errors = cellBounds(heat, range, area, { column: 0, row: "errors" });
    context.fillText("errors", LEFT - 8, errors.y + errors.height / 2);
    for (const row of labeledRows(heat, area)) {
      const { y, height } = cellBounds(heat, range, area, { column: 0, row });
      context.fillText(duration(heat.edges[row]), LEFT - 8, y + height);
    }
    const [format, spacing] = range.to - range.from > 86_400 ? [dateTime, 170] : [clockTime, 130];
    const marks = Math.max(1, Math.floor(area.width / spacing));
    context.textAlign = "center";
    for (let mark = 0; mark < marks; mark++) {
      const share = (mark + 0.5) / marks;
      const time = format(range.from + share * (range.to - range.from), preferences.zone);
      context.fillText(time, LEFT + share * area.width, HEIGHT - 8);
    }
  }

  $effect(() => {
    void [preferences.theme, heat, range, width];
    const dark = matchMedia("(prefers-color-scheme: dark)");
    if (width) draw();
    dark.addEventListener("change", draw);
    return () => dark.removeEventListener("change", draw);
  });

  const cellUnder = (event: PointerEvent) => cellAt(heat, range, area, event.offsetX, event.offsetY);

  function press(event: PointerEvent) {
    if (event.button !== 0) return;
    canvas.setPointerCapture(event.pointerId);
    pressed = at = cellUnder(event);
  }

  function release() {
    if (pressed && at) select(cellBox(heat, hull(pressed, at)));
    pressed = undefined;
  }

  /** Selection rectangle. Unbounded sides extend to the edge. */
  const frame = $derived.by(() => {
    if (!marked) return undefined;
    const x = (time: number) =>
      LEFT + Math.min(Math.max((time - range.from) / (range.to - range.from), 0), 1) * area.width;
    const [left, right] = [x(marked.from ?? range.from), x(marked.to ?? range.to)];
    const rowOf = (limit: number) => heat.edges.findLastIndex((edge) => edge <= limit);
    const errors = cellBounds(heat, range, area, { column: 0, row: "errors" });
    if (marked.onlyErrors) return { left, top: errors.y, width: right - left, height: errors.height };
    const rows = heat.edges.length - 1;
    const low = Math.min(Math.max(rowOf(marked.least ?? 0), 0), rows - 1);
    const high = Math.min(Math.max(rowOf(marked.most ?? Infinity) - 1, low), rows - 1);
    const top = cellBounds(heat, range, area, { column: 0, row: high }).y;
    const bottom = cellBounds(heat, range, area, { column: 0, row: low });
    return { left, top, width: right - left, height: bottom.y + bottom.height - top };
  });

  const caption = $derived.by(() => {
    if (!at) return "";
    const time = pastTime(heat.times[at.column] ?? 0, preferences.zone);
    if (at.row === "errors") return `${time}: ${amount(heat.errors[at.column])} errors`;
    const [least, most] = [heat.edges[at.row], heat.edges[at.row + 1]];
    const count = heat.counts[at.column]?.[at.row] ?? 0;
    return `${time}, ${duration(least)} to ${duration(most)}: ${amount(count)} ${noun}`;
  });
  const all = $derived(heat.counts.flat().reduce((sum, count) => sum + count, 0));
</script>

<div
  class="map"
  role="img"
  aria-label="Latency of {amount(all)} {noun} over time. Use the buttons below to select a subset."
  bind:clientWidth={width}
>
  <canvas
    bind:this={canvas}
    style:height="{HEIGHT}px"
    onpointerdown={press}
    onpointermove={(event) => (at = cellUnder(event))}
    onpointerup={release}
    onpointercancel={() => (pressed = undefined)}
    onpointerleave={() => (at = undefined)}
  ></canvas>
  {#if frame}
    <div
      class="frame"
      style:left="{frame.left}px"
      style:top="{frame.top}px"
      style:width="{frame.width}px"
      style:height="{frame.height}px"
    ></div>
  {/if}
  <p class="said">{caption}</p>
</div>

<style>
  .map {
    position: relative;
    margin: 0 14px;
  }
  canvas {
    display: block;
    width: 100%;
    cursor: crosshair;
    touch-action: pan-y;
    user-select: none;
  }
  .frame {
    position: absolute;
    border: 1.5px solid var(--text);
    border-radius: 3px;
    pointer-events: none;
  }
  .said {
    position: absolute;
    right: 40px;
    top: -26px;
    padding-left: 8px;
    background: var(--surface);
    color: var(--quiet);
    font-size: 12.5px;
    pointer-events: none;
  }
</style>

<!--
  Top-down flame graph on a canvas. Clicking a box zooms in on it. Keyboard: arrow keys move, Enter zooms in,
  Escape resets.
-->
<script lang="ts" generics="B extends Box">
  import { preferences } from "../state/preferences.svelte";
  import { color } from "./colors";
  import {
    boxAt,
    depthWithin,
    extent,
    find,
    firstEndingAfter,
    neighbor,
    type Box,
    type BoxPosition,
    type Rows,
  } from "./flame";

  interface Props {
    /** Accessible label. */
    label: string;
    rows: Rows<B>;
    /** ID of the box that is zoomed to full width; empty when not zoomed. */
    zoomed: string;
    /** Called with the ID of the box to zoom to, or with an empty string to reset. */
    zoom: (id: string) => void;
    /** Tooltip lines for a box. */
    about: (box: B) => string[];
    /** Search predicate. Boxes that do not match are dimmed. */
    isMatch?: (box: B) => boolean;
  }
  let { label, rows, zoomed, zoom, about, isMatch }: Props = $props();

  const ROW = 20;
  /** Minimum width of a drawn box, in pixels. */
  const MIN_WIDTH = 0.4;
  /** Minimum width of a labeled box, in pixels. */
  const MIN_LABEL_WIDTH = 24;

  let box: HTMLDivElement;
  let canvas: HTMLCanvasElement;
  let width = $state(0);
  let height = $state(0);
  let scrolled = $state(0);
  let systemTheme = $state(0);
  /** The hovered or keyboard-focused box. */
  let current = $state.raw<BoxPosition<B>>();
  let pointer = $state({ x: 0, y: 0 });

  const whole = $derived(extent(rows));
  const top = $derived(zoomed ? find(rows, zoomed) : undefined);
  const range = $derived(top ? top.box : whole);
  const scale = $derived(width / (range.to - range.from || 1));
  const depth = $derived(depthWithin(rows, range.from, range.to, 1 / scale));

  $effect(() => {
    const dark = matchMedia("(prefers-color-scheme: dark)");
    const changed = () => (systemTheme += 1);
    dark.addEventListener("change", changed);
    return () => dark.removeEventListener("change", changed);
  });

  $effect(() => {
    void [preferences.theme, systemTheme];
    draw();
  });

  function draw() {
    const context = canvas.getContext("2d");
    if (!context || !width || !height) return;
    const density = devicePixelRatio || 1;
    canvas.width = width * density;
    canvas.height = height * density;
    context.scale(density, density);
    context.font = `11.5px ${getComputedStyle(box).fontFamily}`;
    context.textBaseline = "middle";
    const colors = new Map<string, string>();
    const resolved = (name: string) => {
      if (!colors.has(name)) colors.set(name, color(box, name));
      return colors.get(name)!;
    };
    for (let at = Math.floor(scrolled / ROW); at < depth && at * ROW < scrolled + height; at++) {
      drawRow(context, at, resolved);
    }
  }

  function drawRow(context: CanvasRenderingContext2D, at: number, resolved: (name: string) => string) {
    const y = at * ROW - scrolled;
    const row = rows[at]!;
    for (let index = firstEndingAfter(row, range.from); index < row.length; index++) {
      const one = row[index]!;
      if (one.from >= range.to) break;
      const x = Math.max(one.from - range.from, 0) * scale;
      const size = Math.min(one.to - range.from, range.to - range.from) * scale - x;
      if (size < MIN_WIDTH) continue;
      // Ancestors of the zoomed box are dimmed; clicking one zooms back out.
      context.globalAlpha = (isMatch && !isMatch(one)) || at < (top?.depth ?? 0) ? 0.4 : 1;
      context.fillStyle = resolved(one.color);
      context.fillRect(x, y, Math.max(size - 1, MIN_WIDTH), ROW - 1);
      if (one.id === current?.box.id) {
        context.strokeStyle = resolved("--text");
        context.strokeRect(x + 0.5, y + 0.5, Math.max(size - 2, 1), ROW - 2);
      }
      if (size < MIN_LABEL_WIDTH) continue;
      context.fillStyle = resolved("--text");
      context.fillText(shortened(context, one.name, size - 9), x + 5, y + ROW / 2);
    }
  }

  /** Truncates a name to fit the available width. */
  function shortened(context: CanvasRenderingContext2D, name: string, available: number): string {
    const needed = context.measureText(name).width;
    if (needed <= available) return name;
    return `${name.slice(0, Math.max(Math.floor((name.length * available) / needed) - 2, 1))}…`;
  }

  function positionAt(event: PointerEvent | MouseEvent): BoxPosition<B> | undefined {
    const { left, top } = canvas.getBoundingClientRect();
    pointer = { x: event.clientX - left, y: event.clientY - top };
    const place = Math.floor((pointer.y + scrolled) / ROW);
    return place < depth ? boxAt(rows, place, range.from + pointer.x / scale) : undefined;
  }

  const isWhole = ({ box, depth }: BoxPosition<B>) =>
    depth === 0 && box.from === whole.from && box.to === whole.to;
  const show = (place?: BoxPosition<B>) => place && zoom(isWhole(place) ? "" : place.box.id);

  function pressed(event: KeyboardEvent) {
    if (event.key.startsWith("Arrow")) {
      const from = current ?? top ?? (rows[0]?.[0] && { box: rows[0][0], depth: 0 });
      current = (from && current ? neighbor(rows, from, event.key) : from) ?? current;
      if (!current) return;
      const y = current.depth * ROW;
      if (y < scrolled || y + ROW > scrolled + height) box.scrollTop = y - height / 2;
      pointer = { x: Math.max(current.box.from - range.from, 0) * scale, y: y - box.scrollTop + ROW };
    } else if (event.key === "Enter") show(current);
    else if (event.key === "Escape") zoom("");
    else return;
    event.preventDefault();
  }
</script>

<div class="frame">
  <!-- svelte-ignore a11y_no_noninteractive_tabindex, a11y_no_noninteractive_element_interactions -->
  <div
    class="flame"
    role="application"
    aria-label="{label}. Arrow keys move, Enter zooms in, Escape resets."
    tabindex="0"
    bind:this={box}
    bind:clientWidth={width}
    bind:clientHeight={height}
    onscroll={() => (scrolled = box.scrollTop)}
    onkeydown={pressed}
    onblur={() => (current = undefined)}
  >
    <div class="all" style:height="{Math.max(depth, 1) * ROW}px">
      <canvas
        bind:this={canvas}
        style:height="{height}px"
        onpointermove={(event) => (current = positionAt(event))}
        onpointerleave={() => (current = undefined)}
        onclick={(event) => show(positionAt(event))}
      ></canvas>
    </div>
  </div>
  {#if current}
    <div
      class={["about", { left: pointer.x > width / 2, above: pointer.y > height / 2 && height > 200 }]}
      style:--x="{pointer.x}px"
      style:--y="{pointer.y}px"
      role="status"
    >
      {#each about(current.box) as line, at (at)}<div>{line}</div>{/each}
    </div>
  {/if}
</div>

<style>
  .frame {
    position: relative;
  }
  .flame {
    max-height: max(420px, 72vh);
    overflow: hidden auto;
  }
  canvas {
    position: sticky;
    top: 0;
    display: block;
    width: 100%;
    cursor: pointer;
  }
  .about {
    position: absolute;
    top: calc(var(--y) + 14px);
    left: calc(var(--x) + 12px);
    z-index: 3;
    max-width: min(460px, 60vw);
    padding: 7px 11px;
    border: 1px solid var(--line-strong);
    border-radius: 7px;
    background: var(--surface);
    box-shadow: 0 4px 16px #0002;
    font-size: 12.5px;
    overflow-wrap: anywhere;
    pointer-events: none;
  }
  .about.left {
    right: calc(100% - var(--x) + 12px);
    left: auto;
  }
  .about.above {
    top: auto;
    bottom: calc(100% - var(--y) + 12px);
  }
  .about div:first-child {
    font-weight: 600;
  }
  .about div:not(:first-child) {
    color: var(--quiet);
  }
</style>

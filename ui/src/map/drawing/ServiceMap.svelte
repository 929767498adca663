<!--
  Dependency graph with a box per service (or host, namespace, ...) and an edge per call, from left to right,
  or downward on a phone. Edge width shows the request rate, color the error rate, and the label the latency.
  Hovering a box highlights its neighbors.
-->
<script lang="ts">
  import { tick } from "svelte";

  import { amount, duration, percent } from "../../shared/format";
  import { LABELS_MAX, type Box, type Call } from "../map";
  import { KINDS } from "./kinds";
  import { layout, type Layout } from "./layout";
  import { draw, fold, labelPlaces, type Curve, type Point } from "./routes";

  interface Props {
    boxes: Box[];
    calls: Call[];
    selected: string;
    link: (name: string) => string;
  }
  let { boxes, calls, selected, link }: Props = $props();

  /** Taller columns are split to keep the map compact. */
  const ROWS_MAX = 18;
  const LABEL = { x: 56, y: 18 };
  /** Must match the stylesheet below. */
  const MARGIN = 14;
  /** The names are still easy to read at this scale. */
  const LEGIBLE_SCALE = 0.7;
  /** The width of the side bar and the margins. */
  const SURROUNDINGS = 250;
  const ZOOM_STEP = 1.4;
  const ZOOM_MAX = 2;

  let scroller = $state<HTMLDivElement>();
  let width = $state(0);
  let windowHeight = $state(innerHeight);
  let windowWidth = $state(innerWidth);
  let hovered = $state("");

  const isDownward = $derived(width < 600);
  /** Converts between the screen's axes and those of the drawing. */
  const turned = ({ x, y }: Point) => (isDownward ? { x: y, y: x } : { x, y });
  const isCompact = $derived(isDownward || boxes.length > 30);
  const size = $derived(isDownward ? { x: 124, y: 42 } : isCompact ? { x: 164, y: 42 } : { x: 164, y: 62 });
  /** The rest of the window. */
  const height = $derived(
    Math.max(windowHeight - (void width, (scroller?.getBoundingClientRect().top ?? 0) + scrollY) - 42, 320),
  );

  const pairs = $derived(calls.map(({ client, server }): [string, string] => [client, server]));
  let previous: Layout | undefined;
  const drawing = $derived.by(() => {
    previous = layout(
      boxes.map(({ name }) => name),
      pairs,
      previous,
    );
    const space = turned({ x: width - (isDownward ? 0 : 2 * MARGIN) - 4, y: height - 2 * MARGIN - 4 });
    const sizes = { box: turned(size), space, gap: { x: isDownward ? 64 : 72, y: 12 } };
    // By the window, so that the boxes stay in their columns when the side panel opens.
    const columnsMax = Math.floor(
      ((windowWidth - SURROUNDINGS) / LEGIBLE_SCALE + sizes.gap.x) / (size.x + sizes.gap.x),
    );
    return draw(
      isDownward ? previous.columns : fold(previous.columns, columnsMax, ROWS_MAX),
      pairs,
      sizes,
      isDownward ? Math.max(Math.floor(width / (size.x + 18)), 2) : ROWS_MAX,
    );
  });
  const places = $derived(drawing.places);
  const whole = $derived(turned(drawing.size));

  /** A phone scrolls down a map instead. */
  const fitting = $derived(
    Math.max(
      Math.min(
        1,
        (width - (isDownward ? 0 : 2 * MARGIN)) / (whole.x + 4),
        isDownward ? 1 : (height - 2 * MARGIN) / (whole.y + 4),
      ),
      0.05,
    ),
  );
  /** Undefined while the map fits the window. */
  let zoom = $state<number>();
  const scale = $derived(Math.max(zoom ?? 0, fitting));

  /** Keeps the center in place. */
  async function zoomBy(factor: number) {
    const { scrollLeft, scrollTop, clientWidth, clientHeight, scrollWidth, scrollHeight } = scroller!;
    zoom = scale * factor > fitting * 1.01 ? Math.min(scale * factor, ZOOM_MAX) : undefined;
    await tick();
    scroller?.scrollTo(
      ((scrollLeft + clientWidth / 2) * scroller.scrollWidth) / scrollWidth - clientWidth / 2,
      ((scrollTop + clientHeight / 2) * scroller.scrollHeight) / scrollHeight - clientHeight / 2,
    );
  }

  function pan({ buttons, pointerType, movementX, movementY }: PointerEvent) {
    if (buttons === 1 && pointerType === "mouse") scroller?.scrollBy(-movementX, -movementY);
  }

  const most = $derived(Math.max(...calls.map(({ rate }) => rate), 1e-9));
  const lineWidth = (rate: number) => 1 + 3 * Math.sqrt(rate / most);

  const near = $derived.by(() => {
    const center = hovered || selected;
    if (!places.has(center)) return undefined;
    const touching = calls.filter(({ client, server }) => client === center || server === center);
    return new Set([center, ...touching.flatMap(({ client, server }) => [client, server])]);
  });
  const isFaint = ({ client, server }: Call) => {
    const center = hovered || selected;
    return near !== undefined && client !== center && server !== center;
  };

  const point = (at: Point) => `${turned(at).x.toFixed(1)},${turned(at).y.toFixed(1)}`;
  const path = (curves: Curve[]) =>
    curves
      .map(([start, ...rest], at) => `${at ? "L" : "M"}${point(start)}C${rest.map(point).join(" ")}`)
      .join("");

  const labels = $derived.by(() => {
    let left = LABELS_MAX;
    const isLabeled = (call: Call) =>
      call.delay !== null && (calls.length <= LABELS_MAX || (near && !isFaint(call)));
    const routes = drawing.routes.map((route, at) => (isLabeled(calls[at]!) && left-- > 0 ? route : []));
    return labelPlaces({ routes, places }, turned(LABEL), turned(size));
  });

  // A box selected through a link may be outside the viewport.
  $effect(() => {
    void selected;
    const box = scroller?.querySelector("[aria-current]");
    box?.scrollIntoView({ block: "nearest", inline: "nearest" });
  });

  const letters = $derived(isDownward ? 11 : 14);
  const short = (name: string) => (name.length > letters + 1 ? `${name.slice(0, letters)}…` : name);
  const figures = ({ rate, errors }: Box | Call) =>
    `${amount(rate)}/s${errors >= 0.0001 ? ` · ${percent(errors)}` : ""}`;
  /** Used as both tooltip and accessible name. */
  const described = (box: Box) => {
    const callers = calls.filter(({ server }) => server === box.name).map(({ client }) => client);
    const said = callers.length ? `, called by ${callers.slice(0, 5).join(", ")}` : "";
    return `${box.name} (${box.role}) ${figures(box)}${said}`;
  };
</script>

<svelte:window bind:innerHeight={windowHeight} bind:innerWidth={windowWidth} />

<div class="zoom" role="group" aria-label="Zoom">
  <button aria-label="Zoom out" disabled={scale <= fitting} onclick={() => zoomBy(1 / ZOOM_STEP)}>−</button>
  <button aria-label="Zoom in" disabled={scale >= ZOOM_MAX} onclick={() => zoomBy(ZOOM_STEP)}>+</button>
  <button disabled={scale <= fitting} onclick={() => (zoom = undefined)}>Fit</button>
</div>
<!-- svelte-ignore a11y_no_static_element_interactions -->
<div
  class={["map", { downward: isDownward, zoomed: scale > fitting }]}
  onpointermove={pan}
  bind:this={scroller}
  bind:offsetWidth={width}
  style:min-height="{height}px"
  style:max-height={isDownward ? undefined : `${height}px`}
>
  <svg
    width={Math.floor((whole.x + 4) * scale)}
    height={Math.floor((whole.y + 4) * scale)}
    viewBox="-2 -2 {whole.x + 4} {whole.y + 4}"
    role="group"
    aria-label="Service map"
  >
    <defs>
      {#each ["fine", "errors", "failing"] as state (state)}
        <marker id="arrow-{state}" class={state} markerUnits="userSpaceOnUse" orient="auto">
          <path d="M-1,-4.5L7,0L-1,4.5z" />
        </marker>
      {/each}
    </defs>
    {#each calls as call, at (`${call.client}\n${call.server}`)}
      {#if call.client !== call.server}
        <path
          class={["call", call.state, { faint: isFaint(call) }]}
          d={path(drawing.routes[at]!)}
          stroke-width={lineWidth(call.rate)}
          marker-end="url(#arrow-{call.state})"
        >
          <title>{call.client} → {call.server}: {figures(call)}, p95 {duration(call.delay)}</title>
        </path>
      {/if}
    {/each}
    {#each labels as place, at (at)}
      {#if place}
        {const call = $derived(calls[at]!)}
        <g
          class={["label", { faint: isFaint(call), slow: call.delay! >= 1e6 }]}
          transform="translate({point(place)})"
        >
          <rect x={-LABEL.x / 2} y={-LABEL.y / 2} width={LABEL.x} height={LABEL.y} rx="9" />
          <text y="4">{duration(call.delay)}</text>
        </g>
      {/if}
    {/each}
    {#each places.keys() as name (name)}
      {@render oneBox(boxes.find((box) => box.name === name)!)}
    {/each}
  </svg>
</div>

{#snippet oneBox(box: Box)}
  {const indent = $derived(isDownward ? 8 : 34)}
  <g class={{ faint: near && !near.has(box.name) }} transform="translate({point(places.get(box.name)!)})">
    <a
      href={link(box.name)}
      aria-current={box.name === selected ? "true" : undefined}
      class={box.state}
      onpointerenter={() => (hovered = box.name)}
      onpointerleave={() => (hovered = "")}
      onfocus={() => (hovered = box.name)}
      onblur={() => (hovered = "")}
    >
      <title>{described(box)}</title>
      <rect width={size.x} height={size.y} rx="7" />
      <path
        class="icon"
        d={KINDS[box.kind]}
        transform="translate({isDownward ? '7,23) scale(0.75' : `10,${size.y / 2 - 8}`})"
      />
      <circle cx={size.x - 9} cy="9" r="3.5" />
      <text x={indent} y={isCompact ? 17 : 20}>{short(box.name)}</text>
      {#if !isCompact}<text x={indent} y="36" class="small">{box.role}</text>{/if}
      <text x={isDownward ? 23 : indent} y={size.y - (isCompact ? 9 : 11)} class="small">{figures(box)}</text>
    </a>
  </g>
{/snippet}

<style>
  .map {
    display: flex;
    overflow: auto;
    padding: 14px;
  }
  .zoomed {
    cursor: grab;
    user-select: none;
  }
  .zoom {
    position: relative;
    z-index: 1;
    top: 8px;
    display: flex;
    justify-content: end;
    gap: 4px;
    height: 0;
    padding-right: 20px;
  }
  .zoom button {
    height: 28px;
    padding: 0 10px;
  }
  .zoom button:disabled {
    color: var(--line-strong);
    cursor: default;
  }
  .downward {
    padding: 40px 0 14px;
  }
  svg {
    flex: none;
    margin: auto;
  }
  .icon {
    fill: none;
    stroke: var(--quiet);
    stroke-width: 1.3;
    stroke-linecap: round;
    stroke-linejoin: round;
  }
  .label {
    pointer-events: none;
  }
  .label rect {
    stroke: var(--line);
  }
  .label text {
    fill: var(--quiet);
    font-size: 11px;
    font-weight: 400;
    text-anchor: middle;
  }
  .slow rect {
    fill: var(--warn-ground);
  }
  .slow text {
    fill: var(--warn);
    font-weight: 600;
  }
  .failing rect {
    stroke: var(--bad);
  }
  .call {
    fill: none;
    stroke: var(--line-strong);
    transition: opacity 0.15s;
  }
  marker path {
    fill: var(--line-strong);
  }
  marker {
    overflow: visible;
  }
  .call.errors {
    stroke: var(--warn);
  }
  .call.failing {
    stroke: var(--bad);
  }
  marker.errors path {
    fill: var(--warn);
  }
  marker.failing path {
    fill: var(--bad);
  }
  .call.faint,
  .label.faint {
    opacity: 0.12;
  }
  .faint :is(text, circle, .icon) {
    opacity: 0.3;
  }
  .faint rect {
    stroke: var(--line);
  }
  rect {
    fill: var(--surface);
    stroke: var(--line-strong);
  }
  a:hover rect {
    fill: var(--raised);
  }
  a[aria-current] rect,
  a:focus-visible rect {
    stroke: var(--accent);
    stroke-width: 2;
  }
  a:focus-visible {
    outline: none;
  }
  circle {
    fill: var(--good);
  }
  .errors circle {
    fill: var(--warn);
  }
  .failing circle {
    fill: var(--bad);
  }
  text {
    fill: var(--text);
    font-size: 13px;
    font-weight: 550;
  }
  .small {
    fill: var(--quiet);
    font-size: 11px;
    font-weight: 400;
  }
</style>

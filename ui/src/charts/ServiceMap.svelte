<!--
  Dependency graph with a box per service (or host, namespace, ...) and an edge per call, left to right. Edge
  width shows the request rate and color the error rate. Hovering a box highlights its neighbors.
-->
<script lang="ts">
  import { amount, percent } from "../format";
  import type { Box, Call } from "../api/map";
  import { layout, type Layout } from "./layout";

  interface Props {
    boxes: Box[];
    calls: Call[];
    selected: string;
    link: (name: string) => string;
  }
  let { boxes, calls, selected, link }: Props = $props();

  const BOX = { width: 172, height: 40 };
  const COLUMN_GAP = 56;
  /** Taller columns are split to keep the map compact. */
  const ROWS_MAX = 18;
  /** Must match the stylesheet below. */
  const MARGIN = 14;

  let scroller: HTMLDivElement;
  let availableWidth = $state(0);
  let hovered = $state("");

  let previous: Layout | undefined;
  const columns = $derived.by(() => {
    const names = boxes.map(({ name }) => name);
    previous = layout(
      names,
      calls.map(({ client, server }) => [client, server]),
      previous,
    );
    return previous.columns.flatMap(split);
  });
  function split(column: string[]): string[][] {
    const size = Math.ceil(column.length / Math.ceil(column.length / ROWS_MAX));
    return Array.from({ length: Math.ceil(column.length / size) }, (_, at) =>
      column.slice(at * size, (at + 1) * size),
    );
  }

  const rows = $derived(Math.max(...columns.map((column) => column.length)));
  const rowGap = $derived(rows > 12 ? 12 : 28);
  const height = $derived(rows * (BOX.height + rowGap) + rowGap);
  /** Columns share the available width, subject to a minimum. */
  const step = $derived(
    Math.min(
      Math.max(
        (availableWidth - 2 * MARGIN - BOX.width - 4) / Math.max(columns.length - 1, 1),
        BOX.width + COLUMN_GAP,
      ),
      BOX.width + 4 * COLUMN_GAP,
    ),
  );
  const width = $derived((columns.length - 1) * step + BOX.width + 4);

  const places = $derived(
    new Map(
      columns.flatMap((column, x) => {
        const top = (height - column.length * (BOX.height + rowGap) + rowGap) / 2;
        return column.map((name, y) => [name, { x: x * step + 2, y: top + y * (BOX.height + rowGap) }]);
      }),
    ),
  );

  const most = $derived(Math.max(...calls.map(({ rate }) => rate), 1e-9));
  const lineWidth = (rate: number) => 1 + 4 * Math.sqrt(rate / most);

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

  /** Edge from the right side of the client to the left side of the server. */
  function path({ client, server }: Call): string {
    const [from, to] = [places.get(client)!, places.get(server)!];
    const [x1, y1] = [from.x + BOX.width, from.y + BOX.height / 2];
    const [x2, y2] = [to.x - 5, to.y + BOX.height / 2];
    const bend = Math.max(Math.abs(x2 - x1) / 2, 40);
    return `M${x1},${y1}C${x1 + bend},${y1} ${x2 - bend},${y2} ${x2},${y2}`;
  }

  // A box selected through a link may be outside the viewport.
  $effect(() => {
    void selected;
    const box = scroller.querySelector("[aria-current]");
    box?.scrollIntoView({ block: "nearest", inline: "nearest" });
  });

  const short = (name: string) => (name.length > 20 ? `${name.slice(0, 19)}…` : name);
  const figures = ({ rate, errors }: Box | Call) =>
    `${amount(rate)}/s${errors >= 0.0001 ? ` · ${percent(errors)}` : ""}`;
  /** Used as both tooltip and accessible name. */
  const described = (box: Box) => {
    const callers = calls.filter(({ server }) => server === box.name).map(({ client }) => client);
    const said = callers.length ? `, called by ${callers.slice(0, 5).join(", ")}` : "";
    return `${box.name} ${figures(box)}${said}`;
  };
</script>

<div class="map" bind:this={scroller} bind:clientWidth={availableWidth}>
  <svg {width} {height} role="group" aria-label="Service map">
    <defs>
      {#each ["fine", "errors", "failing"] as state (state)}
        <marker id="arrow-{state}" class={state} viewBox="0 0 6 8" refX="1" refY="4" markerWidth="6">
          <path d="M0,0L6,4L0,8z" />
        </marker>
      {/each}
    </defs>
    {#each calls as call (`${call.client}\n${call.server}`)}
      {#if call.client !== call.server}
        <path
          class={["call", call.state, { faint: isFaint(call) }]}
          d={path(call)}
          stroke-width={lineWidth(call.rate)}
          marker-end="url(#arrow-{call.state})"
        >
          <title>{call.client} → {call.server}: {figures(call)}</title>
        </path>
      {/if}
    {/each}
    {#each columns.flat() as name (name)}
      {@render oneBox(boxes.find((box) => box.name === name)!)}
    {/each}
  </svg>
</div>

{#snippet oneBox(box: Box)}
  <g
    class={{ faint: near && !near.has(box.name) }}
    transform="translate({places.get(box.name)!.x},{places.get(box.name)!.y})"
  >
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
      <rect width={BOX.width} height={BOX.height} rx="7" />
      <circle cx="14" cy="14" r="4" />
      <text x="25" y="18">{short(box.name)}</text>
      <text x="25" y="32" class="small">
        {figures(box)}
      </text>
    </a>
  </g>
{/snippet}

<style>
  .map {
    overflow-x: auto;
    padding: 0 14px;
  }
  svg {
    display: block;
    margin: 0 auto;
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
  .call.faint {
    opacity: 0.12;
  }
  /* Boxes stay opaque when dimmed, so that they still cover the edges. */
  .faint :is(text, circle) {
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

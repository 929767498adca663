<!-- A histogram over time. `lines` has a series for each bucket, the lowest first. -->
<script lang="ts">
  import type { Lines } from "../../shared/charts/lines";
  import { formatIn } from "../../shared/charts/units";
  import { dateTime } from "../../shared/format";
  import { preferences } from "../../shared/state/preferences.svelte";

  let { label, lines, unit }: { label: string; lines: Lines; unit?: string } = $props();

  const LABELS_MAX = 7;
  /** Cells are drawn in this many shades, so that each shade is one path. */
  const SHADES = 12;

  /** Without the empty buckets at either end. */
  const buckets = $derived.by(() => {
    const isUsed = ({ values }: Lines["series"][number]) => values.some(Boolean);
    return lines.series
      .slice(Math.max(lines.series.findIndex(isUsed), 0), lines.series.findLastIndex(isUsed) + 1)
      .toReversed();
  });
  const paths = $derived.by(() => {
    const most = buckets.reduce((most, { values }) => Math.max(most, ...values.map(Number)), 0);
    const shades = Array<string>(SHADES).fill("");
    for (const [y, { values }] of buckets.entries()) {
      for (const [x, value] of values.entries()) {
        if (value) shades[Math.ceil(Math.sqrt(value / most) * SHADES) - 1] += `M${x} ${y}h1v1h-1z`;
      }
    }
    return shades;
  });
  const bound = (name: string) =>
    Number.isFinite(Number(name)) ? `≤ ${formatIn(unit)(Number(name))}` : name;
  const time = (at: number) => dateTime(lines.times.at(at) ?? 0, preferences.zone).slice(5, 16);

  let hovered = $state("");
  function hover({ offsetX, offsetY, currentTarget }: PointerEvent & { currentTarget: SVGElement }) {
    const x = Math.floor((offsetX / currentTarget.clientWidth) * lines.times.length);
    const bucket = buckets[Math.floor((offsetY / currentTarget.clientHeight) * buckets.length)];
    hovered = bucket ? `${time(x)}, ${bound(bucket.name)}: ${formatIn()(bucket.values[x] ?? 0)}` : "";
  }
</script>

<div class="map quiet">
  <div class="bounds">
    {#each buckets as { name }, at (at)}
      <span>{at % Math.ceil(buckets.length / LABELS_MAX) ? "" : bound(name)}</span>
    {/each}
  </div>
  <svg
    viewBox="0 0 {lines.times.length} {buckets.length || 1}"
    preserveAspectRatio="none"
    role="img"
    aria-label="{label}. {buckets.length} buckets have values."
    onpointermove={hover}
    onpointerleave={() => (hovered = "")}
  >
    {#each paths as d, shade (shade)}<path {d} opacity={(shade + 1) / SHADES} />{/each}
  </svg>
  <p><span>{time(0)}</span> <span>{hovered}</span> <span>{time(-1)}</span></p>
</div>

<style>
  .map {
    display: grid;
    flex: 1;
    grid-template: minmax(0, 1fr) auto / auto minmax(0, 1fr);
    gap: 4px 8px;
    min-height: 0;
    padding: 4px 14px 8px;
    font-size: 11px;
  }
  .bounds {
    display: grid;
    grid-auto-rows: minmax(0, 1fr);
    align-items: center;
    text-align: right;
  }
  svg {
    width: 100%;
    height: 100%;
    fill: var(--series-1);
    shape-rendering: crispEdges;
  }
  path {
    pointer-events: none;
  }
  p {
    display: flex;
    grid-column: 2;
    justify-content: space-between;
  }
</style>

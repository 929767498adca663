<!-- Marks a service's deployments, restarts, signals and OOM kills on the chart that follows. -->
<script lang="ts">
  import { changes, type Change } from "../api/diagnosis";
  import { createResource } from "../api/resource.svelte";
  import { dateTime } from "../format";
  import { clock } from "../state/clock.svelte";
  import { preferences } from "../state/preferences.svelte";
  import { view } from "../state/view.svelte";

  interface Props {
    service: string;
    range: { from: number; to: number };
    /** The chart's height and the width of its y-axis, in pixels. */
    height: number;
    left: number;
  }
  let { service, range, height, left }: Props = $props();

  const NAMES = {
    out_of_memory: "OOM kill",
    crash: "crash",
    signal: "signal",
    deployment: "deployment",
    restart: "start",
  };
  /** Room for one name, in pixels. */
  const NAME_WIDTH = 76;

  const found = createResource(() => changes(service, view.time, clock.now(), clock.refreshes));
  let width = $state(0);

  const x = ({ time }: Change) => ((time - range.from) / (range.to - range.from)) * width;
  /** Where names would overlap, the most serious change keeps its name. */
  const markers = $derived.by(() => {
    const shown = (found.data?.changes ?? []).filter(({ time }) => time >= range.from && time <= range.to);
    const named: Change[] = [];
    for (const change of Object.keys(NAMES).flatMap((kind) => shown.filter((it) => it.kind === kind))) {
      if (named.every((other) => Math.abs(x(other) - x(change)) >= NAME_WIDTH)) named.push(change);
    }
    return shown.map((change) => ({ ...change, x: x(change), isNamed: named.includes(change) }));
  });
</script>

<div class="markers" style:margin-left="{left}px" bind:clientWidth={width}>
  {#if found.data?.truncated}<small>Earlier markers may be missing</small>{/if}
  {#each markers as { time, kind, text, x, isNamed }, at (at)}
    {const title = $derived(`${service} ${text} at ${dateTime(time, preferences.zone)}`)}
    <div class={["marker", kind]} style:left="{x}px" style:height="{height - 24}px">
      <span class={{ named: isNamed }} role="img" aria-label={title} {title}>
        {isNamed ? NAMES[kind] : ""}
      </span>
    </div>
  {/each}
</div>

<style>
  .markers {
    position: relative;
    margin-right: 4px;
  }
  .marker {
    position: absolute;
    z-index: 1;
    border-left: 1px dashed;
    color: var(--quiet);
    pointer-events: none;
  }
  small {
    position: absolute;
    z-index: 1;
    top: -6px;
    padding: 0 3px;
    background: var(--surface);
    color: var(--quiet);
    font-size: 11px;
    line-height: 16px;
    pointer-events: none;
  }
  .out_of_memory,
  .crash {
    color: var(--bad);
  }
  .deployment {
    color: var(--series-4);
  }
  span {
    position: absolute;
    top: -6px;
    right: -3px;
    width: 7px;
    height: 16px;
    font-size: 11px;
    line-height: 16px;
    white-space: nowrap;
    cursor: help;
    pointer-events: auto;
  }
  .marker:has(.named) {
    z-index: 2;
  }
  .named {
    right: 1px;
    width: auto;
    padding: 0 3px;
    background: var(--surface);
  }
</style>

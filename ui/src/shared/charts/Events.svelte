<!-- Marks events on the plot that it covers. Their texts are tooltips. -->
<script lang="ts">
  import { dateTime } from "../format";
  import { preferences } from "../state/preferences.svelte";
  import { cssColor } from "./colors";
  import { placeIn, type ChartEvent, type Range } from "./lines";

  let { events, range }: { events: ChartEvent[]; range: Range } = $props();
</script>

{#each events.filter(({ from, to }) => to >= range.from && from <= range.to) as event, at (at)}
  {const { left, width } = $derived(placeIn(range, event))}
  <div style:left style:width style:color={cssColor(event.color ?? "--series-4")}>
    <i title="{dateTime(event.from, preferences.zone)} {event.text}"></i>
  </div>
{/each}

<style>
  div {
    position: absolute;
    top: 0;
    bottom: 0;
    border-left: 1px dashed;
    background: color-mix(in srgb, currentColor 12%, transparent);
    pointer-events: none;
  }
  i {
    position: absolute;
    left: -6px;
    width: 11px;
    height: 9px;
    background: currentColor;
    clip-path: polygon(0 0, 100% 0, 50% 100%);
    cursor: help;
    pointer-events: auto;
  }
</style>

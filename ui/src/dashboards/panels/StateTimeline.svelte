<!-- A row of colored states for each series. -->
<script lang="ts">
  import { cssColor } from "../../shared/charts/colors";
  import Events from "../../shared/charts/Events.svelte";
  import { placeIn, SERIES_MAX, type ChartEvent, type Range } from "../../shared/charts/lines";
  import { dateTime, longDuration, period } from "../../shared/format";
  import { preferences } from "../../shared/state/preferences.svelte";
  import type { State, Timeline } from "../data/states";

  interface Props {
    timelines: Timeline[];
    range: Range;
    events: ChartEvent[];
    hasTexts: boolean;
  }
  let { timelines, range, events, hasTexts }: Props = $props();

  const LEGEND_MAX = 20;
  /** A narrower state, as a share of the range, would show only a part of a letter. */
  const LABELED_MIN = 0.05;

  const shown = $derived(timelines.slice(0, SERIES_MAX));
  const legend = $derived([
    ...new Map(shown.flatMap(({ states }) => states.map(({ text, color }) => [text, color] as const))),
  ]);
  const time = (seconds: number) => dateTime(seconds, preferences.zone).slice(5, 16);

  /** How long each state lasted in all. */
  function totals(states: State[]): string {
    const seconds = (own: State[]) =>
      own.reduce((sum, { from, to }) => sum + Math.min(to, range.to) - from, 0);
    const groups = [...Map.groupBy(states, ({ text }) => text)].slice(0, LEGEND_MAX);
    return groups.map(([text, own]) => `${text} for ${longDuration(seconds(own))}`).join(", ");
  }
</script>

<div class="rows" style:--rows={shown.length}>
  {#each shown as { name, states }, index (index)}
    <span class="name quiet" title={name}>{name}</span>
    <div class="states" role="img" aria-label="{name}: {totals(states)}">
      {#each states as state, at (at)}
        {const { left, width } = $derived(placeIn(range, state))}
        <span
          style:left
          style:width
          style:--color={cssColor(state.color)}
          title="{state.text}, {period(state, preferences.zone)}"
        >
          {#if hasTexts && state.to - state.from >= LABELED_MIN * (range.to - range.from)}{state.text}{/if}
        </span>
      {/each}
    </div>
  {/each}
  <div class="events"><Events {events} {range} /></div>
  <p class="times quiet"><span>{time(range.from)}</span> <span>{time(range.to)}</span></p>
</div>
<p class="legend">
  {#each legend.slice(0, LEGEND_MAX) as [text, color] (text)}
    <span><i style:--color={cssColor(color)}></i> {text}</span>
  {/each}
  {#if timelines.length > shown.length}
    <span class="warn">Only the first {shown.length} of {timelines.length}</span>
  {/if}
</p>

<style>
  .rows {
    position: relative;
    display: grid;
    flex: 1 0 auto;
    grid-template: repeat(var(--rows), minmax(18px, 1fr)) auto / fit-content(30%) minmax(0, 1fr);
    gap: 3px 8px;
    padding: 4px 14px 0;
    font-size: 12px;
  }
  .name {
    align-self: center;
    overflow: hidden;
    text-overflow: ellipsis;
    white-space: nowrap;
  }
  .states {
    position: relative;
  }
  .states span {
    position: absolute;
    display: flex;
    align-items: center;
    overflow: hidden;
    height: 100%;
    text-indent: 5px;
    white-space: nowrap;
  }
  .states span,
  i {
    background: color-mix(in srgb, var(--color) 45%, var(--surface));
  }
  .events {
    position: absolute;
    inset: 0;
    grid-area: 1 / 2 / -2 / 3;
    pointer-events: none;
  }
  .times {
    display: flex;
    grid-column: 2;
    justify-content: space-between;
    font-size: 11px;
  }
  .legend {
    display: flex;
    flex-wrap: wrap;
    gap: 0 16px;
    padding: 2px 14px 8px;
    font-size: 12.5px;
  }
  i {
    display: inline-block;
    width: 10px;
    height: 10px;
    border-radius: 2px;
  }
</style>

<!--
  The panel of every time series chart: a title, the chart and its menu. It takes plain data, or a source:

      <ChartPanel title="Latency" unit="µs" data={{ times, series }} marked={{ from, to }} />
      <ChartPanel title="Latency" unit="µs" {source} lines={({ rows }) => ...} {query} />
-->
<script lang="ts" generics="T">
  import type { Snippet } from "svelte";

  import Panel from "../page/Panel.svelte";
  import ResourceView from "../page/ResourceView.svelte";
  import Chart, { type ChartOptions } from "./Chart.svelte";
  import { tableOf, type Lines } from "./lines";
  import PanelMenu from "./PanelMenu.svelte";
  import type { ChartQuery } from "./query";
  import type { Source } from "./source.svelte";

  interface Props extends ChartOptions {
    title: string;
    about?: string;
    /** The chart's accessible name, if the title is not enough. */
    label?: string;
    data?: Lines;
    source?: Source<T>;
    /** Converts the source's data, unless it has this form already. */
    lines?: (data: T) => Lines;
    /** Without it, the menu cannot explore the chart, or make a dashboard panel or an alert of it. */
    query?: ChartQuery;
    /** Set if the page loads `earlier` itself. */
    canCompare?: boolean;
    /** Follows the chart. */
    children?: Snippet;
  }
  let { title, about, label, data, source, lines, query, canCompare, children, ...options }: Props = $props();

  const convert = (loaded: T) => (lines ? lines(loaded) : (loaded as Lines));
  const current = $derived(source?.current.data === undefined ? data : convert(source.current.data));
  const past = $derived(source?.earlier.failure ? undefined : source?.earlier.data);
  const earlier = $derived(past && { lines: convert(past.data), offset: past.offset });
  /** Bars are counts per bucket. */
  const step = $derived(
    options.bars && current && current.times.length > 1 ? current.times[1]! - current.times[0]! : undefined,
  );
</script>

{#snippet chart()}
  {#if current?.series.length}
    <Chart label={label ?? title} times={current.times} series={current.series} {earlier} {...options} />
  {:else}
    <p class="quiet empty">No samples in this time range</p>
  {/if}
{/snippet}

<Panel {title} {about}>
  {#snippet menu()}
    <PanelMenu
      {title}
      unit={options.unit}
      queries={query && [{ step, ...query }]}
      canCompare={canCompare || Boolean(source)}
      table={current && (() => tableOf(current))}
    />
  {/snippet}
  {#if source}
    <ResourceView of={source.current}>{@render chart()}</ResourceView>
    {#if source.earlier.failure && !source.current.failure}
      <p class="bad" role="alert">Failed to load the earlier period: {source.earlier.failure.message}</p>
    {/if}
  {:else}
    {@render chart()}
  {/if}
  {@render children?.()}
</Panel>

<style>
  p {
    padding: 0 14px 10px;
  }
  .empty {
    padding: 70px 14px;
    text-align: center;
  }
</style>

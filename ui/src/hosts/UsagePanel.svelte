<!-- A chart of a PromQL query, with a line for each of the largest series. -->
<script lang="ts">
  import { matrix, summarize } from "../shared/api/prometheus";
  import { createResource } from "../shared/api/resource.svelte";
  import Chart from "../shared/charts/Chart.svelte";
  import Panel from "../shared/page/Panel.svelte";
  import ResourceView from "../shared/page/ResourceView.svelte";
  import { clock } from "../shared/state/clock.svelte";
  import { view } from "../shared/state/view.svelte";
  import type { UsageChart } from "./usage";

  let { title, about, query, format }: UsageChart = $props();

  /** One for each color. */
  const LINES_MAX = 5;
  /** The agents' default interval. Shorter steps would draw stairs. */
  const SAMPLE_SECONDS = 30;

  const found = createResource(async (signal) => {
    const range = clock.range(view.time);
    const stepMin = range.to - range.from >= 10 * SAMPLE_SECONDS ? SAMPLE_SECONDS : 1;
    const { times, series, notes } = await matrix(query, range, signal, { stepMin });
    const all = series.map(({ labels, values }) => ({
      name: [...new Set(Object.values(labels))].join(" ") || title,
      values,
      max: summarize(values).max ?? 0,
    }));
    const largest = all.toSorted((a, b) => b.max - a.max).filter(({ max }, at) => max > 0 || at === 0);
    const cut = largest.length > LINES_MAX ? `top ${LINES_MAX} of ${largest.length}` : "";
    // By name, so that lines keep their colors.
    return {
      times,
      notes,
      cut,
      lines: largest.slice(0, LINES_MAX).toSorted((a, b) => a.name.localeCompare(b.name)),
    };
  });
</script>

<Panel {title} about={[about, found.data?.cut].filter(Boolean).join("; ")} promql={query}>
  <ResourceView of={found}>
    {#snippet children({ times, lines })}
      {#if lines.length}
        <Chart label={title} {times} series={lines} {format} />
      {:else}
        <p class="quiet">No samples in this time range</p>
      {/if}
    {/snippet}
  </ResourceView>
</Panel>

<style>
  p {
    padding: 70px 14px;
    text-align: center;
  }
</style>

<!-- A chart of a PromQL query of the agents' usage metrics. -->
<script lang="ts">
  import { matrix, withShortRates } from "../shared/api/prometheus";
  import ChartPanel from "../shared/charts/ChartPanel.svelte";
  import { createSource } from "../shared/charts/source.svelte";
  import { clock } from "../shared/state/clock.svelte";
  import type { UsageChart } from "./usage";

  let { title, about, query, unit }: UsageChart = $props();

  /** The agents' default interval. Shorter steps would draw stairs. */
  const SAMPLE_SECONDS = 30;

  const source = createSource(async (time, signal) => {
    const range = clock.range(time);
    const stepMin = range.to - range.from >= 10 * SAMPLE_SECONDS ? SAMPLE_SECONDS : 1;
    const options = { stepMin, latestQuery: withShortRates(query) };
    const { times, series, notes } = await matrix(query, range, signal, options);
    const named = series.map(({ labels, values }) => ({
      name: [...new Set(Object.values(labels))].join(" ") || title,
      values,
    }));
    const legend = [...new Set(series.flatMap(({ labels }) => Object.keys(labels)))];
    // By name, so that lines keep their colors.
    return { times, notes, legend, series: named.toSorted((a, b) => a.name.localeCompare(b.name)) };
  });
</script>

<ChartPanel
  {title}
  {about}
  {unit}
  {source}
  query={{ language: "promql", text: query, legend: source.current.data?.legend }}
/>

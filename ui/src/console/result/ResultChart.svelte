<!-- Charts a query result if it is a time series. -->
<script lang="ts">
  import Chart from "../../shared/charts/Chart.svelte";
  import SegmentedControl from "../../shared/controls/SegmentedControl.svelte";
  import { inUnit } from "../../shared/format";
  import Panel from "../../shared/page/Panel.svelte";
  import { view } from "../../shared/state/view.svelte";
  import { chartables, lines, type Result } from "./result";

  let { result }: { result: Result } = $props();

  const all = $derived(chartables(result));
  const chosen = $derived(all.find(({ name }) => name === view.get("metric")) ?? all[0]);
  const drawn = $derived(chosen && lines(result, chosen.column));
  const unit = $derived(chosen ? (result.columns[chosen.column]?.unit ?? "") : "");
  const format = (value: number | null) => inUnit(value, unit);
</script>

{#if drawn && chosen}
  <div class="chart">
    <Panel
      title={chosen.name}
      about={drawn.all > drawn.series.length ? `top ${drawn.series.length} of ${drawn.all} series` : ""}
    >
      {#if all.length > 1}
        <div class="choices">
          <SegmentedControl
            label="Metric"
            choices={all.map(({ name }) => ({
              name,
              href: view.linkHere({ metric: name }),
              isChosen: name === chosen.name,
            }))}
          />
        </div>
      {/if}
      <Chart
        label="{chosen.name} over time"
        height={200}
        times={drawn.times}
        series={drawn.series}
        {format}
        within={{ from: drawn.times[0]!, to: drawn.times.at(-1)! }}
      />
    </Panel>
  </div>
{/if}

<style>
  .chart {
    margin-bottom: 12px;
  }
  .choices {
    display: flex;
    padding: 4px 14px 8px;
  }
</style>

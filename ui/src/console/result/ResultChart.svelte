<!-- Charts a query result if it is a time series. -->
<script lang="ts">
  import ChartPanel from "../../shared/charts/ChartPanel.svelte";
  import { withMacros } from "../../shared/charts/query";
  import { unitOfColumn } from "../../shared/charts/units";
  import SegmentedControl from "../../shared/controls/SegmentedControl.svelte";
  import { view } from "../../shared/state/view.svelte";
  import { chartables, lines, omitted, type Result } from "./result";

  let { result, sql }: { result: Result; sql: string } = $props();

  const all = $derived(chartables(result));
  const chosen = $derived(all.find(({ name }) => name === view.get("metric")) ?? all[0]);
  const drawn = $derived(chosen && lines(result, chosen.column));
  const unit = $derived(chosen ? (result.columns[chosen.column]?.unit ?? "") : "");
</script>

{#if drawn && chosen}
  <div class="chart">
    <ChartPanel
      title={chosen.name}
      label="{chosen.name} over time"
      height={200}
      data={drawn}
      unit={unitOfColumn(unit, sql)}
      within={{ from: drawn.times[0]!, to: drawn.times.at(-1)! }}
      query={{ language: "sql", text: withMacros(sql), omitted: omitted(result, chosen.column) }}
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
    </ChartPanel>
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

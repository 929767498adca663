<!-- The result of a PromQL query: a chart and a table of its series. -->
<script lang="ts">
  import { distinguishing, unitOf, type Matrix } from "../shared/api/prometheus";
  import ChartPanel from "../shared/charts/ChartPanel.svelte";
  import { cssColor, seriesColor } from "../shared/charts/colors";
  import { largest, reduce } from "../shared/charts/lines";
  import { formatIn } from "../shared/charts/units";
  import Table from "../shared/controls/Table.svelte";

  interface Props {
    query: string;
    result: Matrix;
    /** The result for the period that the page is compared with. */
    past?: { result: Matrix; offset: number };
    /** A link to the query restricted to a label's value, if that is possible. */
    narrow: (name: string, value: string) => string | undefined;
  }
  let { query, result, past, narrow }: Props = $props();

  const format = $derived(formatIn(unitOf(query)));
  const varying = $derived(distinguishing(result.series));
  const shared = $derived(
    Object.entries(result.series[0]!.labels).filter(([name]) => !varying.includes(name)),
  );
  const lines = ({ times, series }: Matrix) => ({
    times,
    series: series.map(({ labels, values }) => ({
      name: varying.flatMap((name) => labels[name] ?? []).join(" ") || "value",
      labels,
      values,
    })),
  });
  const data = $derived(lines(result));
  const rows = $derived.by(() => {
    const drawn = largest(data.series);
    // A series that has ended, as after leaving a `topk`, has no current value.
    const latest = data.times.findLastIndex((_, at) => data.series.some(({ values }) => values[at] != null));
    return data.series.map((one) => ({
      ...one,
      key: JSON.stringify(one.labels),
      color: drawn.includes(one) ? cssColor(seriesColor(drawn.indexOf(one))) : undefined,
      last: reduce(one.values.slice(latest), "lastNotNull"),
      min: reduce(one.values, "min"),
      mean: reduce(one.values, "mean"),
      max: reduce(one.values, "max"),
    }));
  });
</script>

{#snippet label(name: string, value: string, href?: string)}
  <span class="label">
    <span class="quiet">{name}=</span>{#if href}<a {href} title="Filter by this value">
        {value}
      </a>{:else}{value}{/if}
  </span>
{/snippet}

<ChartPanel
  title="{rows.length} series"
  label="Result"
  height={260}
  unit={unitOf(query)}
  {data}
  earlier={past && { lines: lines(past.result), offset: past.offset }}
  canCompare
  query={{ language: "promql", text: query, title: query, legend: varying }}
>
  {#if shared.length}
    <p>
      {#each shared as [name, value] (name)}{@render label(name, value)}{/each}
    </p>
  {/if}
  <Table
    label="Series"
    {rows}
    key={({ key }) => key}
    order="-max"
    rowsShown={10}
    columns={[
      { key: "name", name: "Labels", by: ({ name }) => name },
      { key: "last", name: "Latest", class: "number", by: ({ last }) => last },
      { key: "min", name: "Min", class: "number roomy", by: ({ min }) => min },
      { key: "mean", name: "Mean", class: "number roomy", by: ({ mean }) => mean },
      { key: "max", name: "Max", class: "number roomy", by: ({ max }) => max },
    ]}
  >
    {#snippet row(one)}
      <td class="labels">
        <div>
          <i style:background={one.color}></i>
          {#each varying.filter((name) => one.labels[name]) as name (name)}
            {@render label(
              name,
              one.labels[name]!,
              name === "__name__" ? undefined : narrow(name, one.labels[name]!),
            )}
          {/each}
        </div>
      </td>
      <td class="number">{format(one.last)}</td>
      <td class="number roomy">{format(one.min)}</td>
      <td class="number roomy">{format(one.mean)}</td>
      <td class="number roomy">{format(one.max)}</td>
    {/snippet}
  </Table>
  {#each result.notes as note (note)}<p class="quiet">Note: {note}</p>{/each}
</ChartPanel>

<style>
  p,
  div {
    display: flex;
    flex-wrap: wrap;
    align-items: center;
    gap: 0 14px;
    font-size: 13px;
    white-space: normal;
    overflow-wrap: anywhere;
  }
  p {
    padding: 0 14px 8px;
  }
  .labels {
    width: 99%;
  }
  i {
    width: 10px;
    height: 3px;
    margin-right: -6px;
    border-radius: 2px;
  }
</style>

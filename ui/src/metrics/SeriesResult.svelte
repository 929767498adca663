<!-- The result of a PromQL query: a chart of the largest series, and a table of all. -->
<script lang="ts">
  import { distinguishing, formatOf, summarize, type Matrix } from "../shared/api/prometheus";
  import Chart from "../shared/charts/Chart.svelte";
  import Table from "../shared/controls/Table.svelte";
  import Panel from "../shared/page/Panel.svelte";

  interface Props {
    query: string;
    result: Matrix;
    /** A link to the query restricted to a label's value, if that is possible. */
    narrow: (name: string, value: string) => string | undefined;
  }
  let { query, result, narrow }: Props = $props();

  /** One for each color. */
  const LINES_MAX = 5;

  const format = $derived(formatOf(query));
  const varying = $derived(distinguishing(result.series));
  const shared = $derived(
    Object.entries(result.series[0]!.labels).filter(([name]) => !varying.includes(name)),
  );
  const rows = $derived(
    result.series.map(({ labels, values }) => ({
      key: JSON.stringify(labels),
      name: varying.flatMap((name) => labels[name] ?? []).join(" ") || "value",
      labels,
      values,
      ...summarize(values),
    })),
  );
  const drawn = $derived.by(() => {
    const largest = new Set(rows.toSorted((a, b) => (b.max ?? 0) - (a.max ?? 0)).slice(0, LINES_MAX));
    return rows.filter((row) => largest.has(row));
  });
</script>

{#snippet label(name: string, value: string, href?: string)}
  <span class="label">
    <span class="quiet">{name}=</span>{#if href}<a {href} title="Filter by this value">
        {value}
      </a>{:else}{value}{/if}
  </span>
{/snippet}

<Panel
  title="{rows.length} series"
  about={rows.length > LINES_MAX ? `the ${LINES_MAX} highest are drawn` : ""}
>
  <Chart label="Result" height={260} times={result.times} series={drawn} {format} />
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
      { key: "mean", name: "Mean", class: "number roomy", by: ({ mean }) => mean },
      { key: "max", name: "Max", class: "number roomy", by: ({ max }) => max },
    ]}
  >
    {#snippet row(one)}
      <td class="labels">
        <div>
          <i style:background={drawn.includes(one) ? `var(--series-${drawn.indexOf(one) + 1})` : undefined}
          ></i>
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
      <td class="number roomy">{format(one.mean)}</td>
      <td class="number roomy">{format(one.max)}</td>
    {/snippet}
  </Table>
  {#each result.notes as note (note)}<p class="quiet">Note: {note}</p>{/each}
</Panel>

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

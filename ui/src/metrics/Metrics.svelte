<!-- Metrics page: a list of all metrics, and a PromQL editor with a chart. -->
<script lang="ts">
  import { onMount } from "svelte";

  import { ApiError } from "../shared/api/client";
  import { firstQuery, matrix, metrics, narrowed } from "../shared/api/prometheus";
  import { createResource } from "../shared/api/resource.svelte";
  import { createSource } from "../shared/charts/source.svelte";
  import { createEditor, type Editor } from "../shared/controls/editor";
  import SearchBox from "../shared/controls/SearchBox.svelte";
  import Table from "../shared/controls/Table.svelte";
  import Empty from "../shared/page/Empty.svelte";
  import Heading from "../shared/page/Heading.svelte";
  import Panel from "../shared/page/Panel.svelte";
  import ResourceView from "../shared/page/ResourceView.svelte";
  import { clock } from "../shared/state/clock.svelte";
  import { view } from "../shared/state/view.svelte";
  import { promql } from "./promqlEditor";
  import SeriesResult from "./SeriesResult.svelte";

  const SERIES_MAX = 500;

  const query = $derived(view.get("query"));
  const all = createResource((signal) => metrics(clock.range(view.time), signal), { live: false });
  const known = $derived(new Set(all.data?.map(({ name }) => name)));
  const words = $derived(view.get("find").toLowerCase().split(/\s+/));

  const found = createSource(async (time, signal) => {
    const asked = query;
    try {
      const result = asked
        ? await matrix(asked, clock.range(time), signal, { limit: SERIES_MAX })
        : undefined;
      return { asked, result };
    } catch (error) {
      if (!(error instanceof ApiError) || ![400, 422].includes(error.status)) throw error;
      return { asked, problem: error.message };
    }
  });

  let host: HTMLDivElement;
  let editor = $state.raw<Editor>();
  onMount(() => {
    editor = createEditor(host, promql(), query, start);
    return () => editor?.destroy();
  });
  // Sync the editor when a link or the Back button changes the query.
  $effect(() => {
    if (editor && editor.text.trim() !== query) editor.setText(query);
  });

  function start() {
    const text = editor?.text.trim() ?? "";
    if (text === query) clock.refresh();
    else view.set({ query: text, sort: undefined });
  }

  function narrow(name: string, value: string) {
    const next = narrowed(query, known, name, value);
    return next && view.linkHere({ query: next });
  }
</script>

<Heading title="Metrics" />
<div class="stack">
  <Panel>
    <div class="query">
      <div class="editor" bind:this={host}></div>
      <button class="main" onclick={start}>Run</button>
    </div>
  </Panel>
  {#if query}
    <ResourceView of={found.current}>
      {#snippet children({ asked, result, problem })}
        {#if problem}
          <p class="problem" role="alert">{problem}</p>
        {:else if result?.series.length}
          {const past = $derived(found.earlier.failure ? undefined : found.earlier.data)}
          <SeriesResult
            query={asked}
            {result}
            past={past?.data.result && { result: past.data.result, offset: past.offset }}
            {narrow}
          />
        {:else if result}
          <Panel><Empty title="No series in this time range" /></Panel>
        {/if}
      {/snippet}
    </ResourceView>
  {/if}
  <Panel>
    <div class="head">
      <h2>All metrics</h2>
      <SearchBox label="Find metrics" />
    </div>
    <ResourceView of={all}>
      {#snippet children(metrics)}
        {const rows = $derived(
          metrics.filter(({ name, help }) =>
            words.every((word) => `${name} ${help}`.toLowerCase().includes(word)),
          ),
        )}
        {#if rows.length}
          <Table
            label="Metrics"
            {rows}
            key={({ name }) => name}
            order="name"
            parameter="metric-sort"
            columns={[
              { key: "name", name: "Name", by: ({ name }) => name },
              { key: "type", name: "Type", class: "roomy", by: ({ type }) => type },
              { key: "help", name: "Description", class: "roomy" },
            ]}
          >
            {#snippet row(metric)}
              <th scope="row">
                <a href={view.linkHere({ query: firstQuery(metric) })} onclick={() => scrollTo(0, 0)}>
                  {metric.name}
                </a>
              </th>
              <td class="roomy quiet">{metric.type}</td>
              <td class="roomy quiet help" title={metric.help}>{metric.help}</td>
            {/snippet}
          </Table>
        {:else}
          <Empty title="No metric matches" />
        {/if}
      {/snippet}
    </ResourceView>
  </Panel>
</div>

<style>
  .stack {
    display: grid;
    grid-template-columns: minmax(0, 1fr);
    gap: 12px;
  }
  .query,
  .head {
    display: flex;
    align-items: center;
    justify-content: space-between;
    gap: 12px;
    padding-right: 6px;
  }
  .head {
    padding: 8px 8px 4px 14px;
  }
  .editor {
    --editor-height: 0;
    flex: 1;
    min-width: 0;
  }
  .problem {
    padding: 10px 14px;
    border-radius: var(--radius);
    background: var(--bad-ground);
    overflow-wrap: anywhere;
  }
  .help {
    overflow: hidden;
    width: 60%;
    max-width: 0;
    text-overflow: ellipsis;
  }
</style>

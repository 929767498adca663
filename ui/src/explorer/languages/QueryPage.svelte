<!-- The explorer in TraceQL or LogQL. Until it is edited, the query is a translation of the selection. -->
<script lang="ts">
  import { onMount, untrack } from "svelte";

  import { createResource } from "../../shared/api/resource.svelte";
  import ChartPanel from "../../shared/charts/ChartPanel.svelte";
  import { createEditor, type Editor } from "../../shared/controls/editor";
  import Table from "../../shared/controls/Table.svelte";
  import { duration, listTimes, period } from "../../shared/format";
  import Empty from "../../shared/page/Empty.svelte";
  import Heading from "../../shared/page/Heading.svelte";
  import Panel from "../../shared/page/Panel.svelte";
  import ResourceView from "../../shared/page/ResourceView.svelte";
  import { clock } from "../../shared/state/clock.svelte";
  import { preferences } from "../../shared/state/preferences.svelte";
  import { view } from "../../shared/state/view.svelte";
  import { parseBox } from "../box";
  import { traceLink } from "../links";
  import { translate } from "../list/list";
  import SavedViews from "../SavedViews.svelte";
  import { LOGS, REQUESTS, SPANS } from "../signals";
  import LanguageSwitch from "./LanguageSwitch.svelte";
  import { runLogQL, runTraceQL } from "./run";

  const isLogs = view.page === "logql";
  const { name, example, run } = isLogs
    ? { name: "LogQL", example: '{service_name="cart"} |= "timeout"', run: runLogQL }
    : { name: "TraceQL", example: "{ status = error && duration > 1s }", run: runTraceQL };
  const signal = isLogs ? LOGS : view.get("signal") === "requests" ? REQUESTS : SPANS;

  const pattern = $derived(isLogs ? view.get("pattern") : "");
  const boxText = $derived(view.get("box"));
  const box = $derived(parseBox(boxText));
  /** These languages have no conditions on the time. */
  const boxTime = $derived(box?.from && box.to ? { from: box.from, to: box.to } : undefined);

  const translation = createResource(
    (abort) =>
      translate(
        { signal, time: view.time, filter: view.filter, pattern, box, columns: signal.columns },
        abort,
      ),
    { live: false },
  );
  const query = $derived(view.get("q") || translation.data?.query || "");
  const found = createResource(
    async (abort) => {
      // Until it has been translated, there is no query.
      const pending = query ? run(query, boxTime ?? clock.range(view.time), abort) : undefined;
      // Another query's result must not stay under an error.
      untrack(() => (found.data = undefined));
      return pending;
    },
    { live: false },
  );

  let host: HTMLDivElement;
  let editor = $state.raw<Editor>();
  onMount(() => {
    editor = createEditor(
      host,
      { name, example, runKeys: ["Enter", "Mod-Enter"], extensions: [] },
      query,
      start,
    );
    return () => editor?.destroy();
  });
  // Sync the editor when a link or the Back button changes the query.
  $effect(() => {
    if (editor && editor.text.trim() !== query) editor.setText(query);
  });

  function start() {
    const text = editor?.text.trim() ?? "";
    if (text === query) clock.refresh();
    else view.set({ q: text });
  }
</script>

<Heading title={signal.title}>
  <LanguageSwitch {signal} sql={translation.data?.sql} />
  {#snippet controls()}<SavedViews />{/snippet}
</Heading>
<div class="stack">
  <Panel>
    <div class="query">
      <div class="editor" bind:this={host}></div>
      <button class="main" onclick={start}>Run</button>
    </div>
  </Panel>
  {#if !view.get("q") && translation.data?.omitted.length}
    <p class="warn" role="status">Not translated to {name}: {translation.data.omitted.join(" ")}</p>
  {:else if view.get("q") && view.selector}
    <p class="quiet">An edited query runs as written, whatever the environment and namespace.</p>
  {/if}
  {#if boxTime}
    <p class="quiet">
      Only the time that was selected in the chart: {period(boxTime, preferences.zone)}.
      <a href={view.linkHere({ box: undefined })}>Clear selection</a>
    </p>
  {/if}
  {#if translation.failure}<ResourceView of={translation}>{#snippet children()}{/snippet}</ResourceView>{/if}
  <ResourceView of={found}>
    {#snippet children(result)}
      {const { rows, times, series } = $derived(result!)}
      {const when = $derived(listTimes(rows, preferences.zone))}
      {#if series.length}
        <ChartPanel
          title="{series.length} series"
          height={260}
          data={{ times, series }}
          query={{ language: isLogs ? "logql" : "traceql", text: query, title: query }}
        />
      {:else if rows.length}
        <Panel title="{rows.length} {isLogs ? 'line' : 'trace'}{rows.length > 1 ? 's' : ''}">
          <Table
            label="Results"
            rows={rows.map((row, at) => ({ ...row, at }))}
            key={({ at }) => at}
            rowsShown={rows.length}
            columns={[
              { key: "time", name: "Time", by: ({ time }) => time },
              { key: "service", name: "Service", class: "roomy", by: ({ service }) => service },
              { key: "text", name: isLogs ? "Line" : "Root span" },
              {
                key: "duration",
                name: isLogs ? "Trace" : "Duration",
                class: "number",
                by: isLogs ? undefined : (row) => row.duration,
              },
            ]}
          >
            {#snippet row(row)}
              {const labels = $derived(
                Object.entries(row.labels)
                  .map((pair) => pair.join("="))
                  .join("  "),
              )}
              <td class="quiet">{when(row.time)}</td>
              <td class="roomy">{row.service}</td>
              {#if isLogs}
                <td class="text code" title={labels}>{row.text}</td>
                <td class="number">
                  {#if row.trace}<a href={traceLink(row)}>Trace</a>{/if}
                </td>
              {:else}
                <td class="text">
                  <a href={traceLink(row)}>{row.text || row.trace}</a> <small class="quiet">{labels}</small>
                </td>
                <td class="number">{row.duration ? duration(row.duration) : "< 1 ms"}</td>
              {/if}
            {/snippet}
          </Table>
        </Panel>
      {:else}
        <Panel><Empty title="Nothing matches in this time range" /></Panel>
      {/if}
    {/snippet}
  </ResourceView>
</div>

<style>
  .stack {
    display: grid;
    grid-template-columns: minmax(0, 1fr);
    gap: 12px;
  }
  .query {
    display: flex;
    align-items: center;
    padding-right: 8px;
  }
  .editor {
    --editor-height: 0;
    flex: 1;
    min-width: 0;
  }
  .stack td.text {
    width: 99%;
    overflow-wrap: anywhere;
    white-space: pre-wrap;
  }
</style>

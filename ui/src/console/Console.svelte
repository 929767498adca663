<!-- SQL console that shows results as a table and a chart. -->
<script lang="ts">
  import { onMount, untrack } from "svelte";

  import { createResource } from "../shared/api/resource.svelte";
  import { withoutMacros } from "../shared/charts/query";
  import { copyText } from "../shared/controls/clipboard";
  import { createEditor, type Editor } from "../shared/controls/editor";
  import Empty from "../shared/page/Empty.svelte";
  import { csv, download } from "../shared/csv";
  import Heading from "../shared/page/Heading.svelte";
  import Panel from "../shared/page/Panel.svelte";
  import ResourceView from "../shared/page/ResourceView.svelte";
  import { BASE } from "../shared/state/base";
  import { clock } from "../shared/state/clock.svelte";
  import { view } from "../shared/state/view.svelte";
  import ConsoleHelp from "./ConsoleHelp.svelte";
  import { SQL } from "./editor/sqlEditor";
  import { EXAMPLES } from "./examples";
  import { statements } from "./history.svelte";
  import { curl } from "./result/result";
  import ResultChart from "./result/ResultChart.svelte";
  import ResultTable from "./result/ResultTable.svelte";
  import { run, timezone, type RunOutcome } from "./run";

  const sql = $derived(view.get("sql"));
  const nothing: RunOutcome = { seconds: 0 };
  const expanded = $derived(withoutMacros(sql, clock.range(view.time)));
  const found = createResource(
    (signal) => (sql && expanded === sql ? run(sql, signal) : Promise.resolve(nothing)),
    { live: false },
  );
  const result = $derived(found.data?.result);

  let host: HTMLDivElement;
  let editor = $state.raw<Editor>();
  let copied = $state("");

  onMount(() => {
    editor = createEditor(host, SQL, sql, start);
    editor.focus();
    return () => editor?.destroy();
  });
  // Sync the editor when a link or the Back button changes the query.
  $effect(() => {
    if (editor && editor.text.trim() !== sql) editor.setText(sql);
  });
  $effect(() => {
    const { line = 0, column = 0 } = found.data?.queryError ?? {};
    editor?.mark(line, column);
  });
  $effect(() => {
    if (result && sql) untrack(() => statements.add(sql));
  });

  function start() {
    const text = editor?.text.trim() ?? "";
    if (text === sql) clock.refresh();
    else view.set({ sql: text, metric: undefined, sort: undefined });
  }

  async function copy(what: string, text: string) {
    if (await copyText(text)) copied = what;
    setTimeout(() => (copied = ""), 1_500);
  }
</script>

<Heading title="SQL" />
<div class="beside">
  <div class="main">
    <Panel>
      <div class="editor" bind:this={host}></div>
      <div class="actions">
        <button class="main" onclick={start} disabled={found.isLoading}>Run</button>
        <span class="quiet roomy"><kbd>Ctrl</kbd> <kbd>Enter</kbd></span>
        {#if found.isLoading && sql}<span class="quiet" role="status">Loading …</span>{/if}
        {#if sql}
          <span class="copies">
            <button onclick={() => copy("link", location.href)}>
              {copied === "link" ? "Copied" : "Copy link"}
            </button>
            <button onclick={() => copy("curl", curl(location.origin + BASE, sql, timezone()))}>
              {copied === "curl" ? "Copied" : "Copy as curl"}
            </button>
            {#if result?.rows.length}<button onclick={() => result && download("metaflow.csv", csv(result))}>
                CSV
              </button>{/if}
          </span>
        {/if}
      </div>
    </Panel>
    {#if expanded !== sql}
      <p class="complaint" role="alert">
        <b>Macros such as $__timeFilter only work in dashboards, which have a time range.</b>
        <a href={view.linkHere({ sql: expanded })}>Replace them with times</a>
      </p>
    {:else if sql}
      <ResourceView of={found}>
        {#snippet children({ result, queryError, seconds })}
          {#if queryError}
            <p class="complaint" role="alert">
              <span><b>{queryError.message}</b> {queryError.advice}</span>
              {#if queryError.line}<span>Line {queryError.line}, column {queryError.column}</span>{/if}
            </p>
          {:else if result}
            <ResultChart {result} {sql} />
            <Panel
              title="{result.rows.length.toLocaleString('en')} {result.rows.length === 1 ? 'row' : 'rows'}"
              about="in {seconds.toFixed(seconds < 1 ? 2 : 1)} s"
            >
              {#each result.notes as note (note)}<p class="note">Note: {note}</p>{/each}
              {#if result.rows.length}
                <ResultTable {result} {sql} />
              {:else}
                <Empty title="No results">
                  <p>
                    The query returned no rows. Widen the time range or relax the <code>WHERE</code> clause.
                  </p>
                </Empty>
              {/if}
            </Panel>
          {/if}
        {/snippet}
      </ResourceView>
    {:else}
      <h2>Start with an example</h2>
      <ul class="examples">
        {#each EXAMPLES as { name, sql } (name)}
          <li>
            <a href={view.linkHere({ sql })}><b>{name}</b><span class="code">{sql}</span></a>
          </li>
        {/each}
      </ul>
    {/if}
  </div>
  <ConsoleHelp showExamples={Boolean(sql)} />
</div>

<style>
  .beside {
    display: grid;
    grid-template-columns: minmax(0, 1fr) 290px;
    gap: 24px;
  }
  .beside > .main {
    display: grid;
    grid-template-columns: minmax(0, 1fr);
    gap: 12px;
    align-content: start;
    min-width: 0;
  }
  .editor {
    max-height: 50vh;
    overflow: auto;
  }
  .actions,
  .copies {
    display: flex;
    flex-wrap: wrap;
    align-items: center;
    gap: 8px 10px;
  }
  .actions {
    padding: 8px 10px;
    border-top: 1px solid var(--line);
  }
  .copies {
    margin-left: auto;
  }
  .complaint {
    display: flex;
    flex-wrap: wrap;
    justify-content: space-between;
    gap: 4px 16px;
    padding: 10px 14px;
    border-radius: var(--radius);
    background: var(--bad-ground);
    overflow-wrap: anywhere;
  }
  .examples {
    display: grid;
    grid-template-columns: repeat(auto-fill, minmax(min(100%, 440px), 1fr));
    gap: 12px;
    margin: 0;
    padding: 0;
    list-style: none;
  }
  .examples a {
    display: grid;
    align-content: start;
    gap: 6px;
    height: 100%;
    padding: 12px 14px;
    border: 1px solid var(--line);
    border-radius: var(--radius);
    background: var(--surface);
    color: var(--text);
  }
  .examples a:hover {
    border-color: var(--accent);
    text-decoration: none;
  }
  .examples b {
    font-weight: 600;
  }
  .examples span {
    color: var(--quiet);
    white-space: pre-wrap;
    overflow-wrap: anywhere;
  }
  .note {
    padding: 0 14px 8px;
    color: var(--quiet);
    font-size: 13px;
  }
  @media (max-width: 1000px) {
    .beside {
      grid-template-columns: minmax(0, 1fr);
    }
  }
</style>

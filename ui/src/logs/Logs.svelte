<!-- Logs page: volume by level, and the records as a list, as patterns or live. -->
<script lang="ts">
  import { query } from "../shared/api/client";
  import { createResource } from "../shared/api/resource.svelte";
  import { number, text } from "../shared/api/rows";
  import Chart from "../shared/charts/Chart.svelte";
  import SegmentedControl from "../shared/controls/SegmentedControl.svelte";
  import Value from "../shared/filter/Value.svelte";
  import { amount } from "../shared/format";
  import Empty from "../shared/page/Empty.svelte";
  import Heading from "../shared/page/Heading.svelte";
  import Panel from "../shared/page/Panel.svelte";
  import ResourceView from "../shared/page/ResourceView.svelte";
  import { clock } from "../shared/state/clock.svelte";
  import { timeParameters } from "../shared/state/url";
  import { view } from "../shared/state/view.svelte";
  import LogList from "./LogList.svelte";
  import LogPatterns from "./LogPatterns.svelte";
  import * as api from "./logs";

  const TAIL_INTERVAL_MS = 1_000;
  const VIEWS = { "": "Lines", patterns: "Patterns", live: "Live tail" };
  const LEVELS = [
    { name: "errors", color: "--bad" },
    { name: "warnings", color: "--warn-fill" },
    { name: "others", color: "--neutral-fill" },
  ];

  const shown = $derived(view.get("view"));
  const pattern = $derived(view.get("pattern"));
  /** The ID of the last record on the previous page. */
  const until = $derived(shown ? "" : view.get("until"));
  /** The ID of the record whose surroundings are listed. Links from other pages know only a time. */
  const line = $derived(
    shown || until ? "" : view.get("line") || (view.get("moment") && `${view.get("moment")}-0-0-0`),
  );
  const selection = $derived({
    time: view.time,
    filter: view.filter,
    more: pattern ? [api.hasPattern(pattern)] : [],
  });

  const volumeSql = $derived(api.volumeStatement(selection));
  const volume = createResource((signal) => query(volumeSql, signal));
  const services = createResource((signal) => query(api.servicesStatement(selection), signal));

  const listSql = $derived(
    api.listStatement({
      ...selection,
      // The tail's cost must not depend on the page's time range.
      time: shown === "live" ? { last: 300 } : selection.time,
      more: [...selection.more, ...api.relativeTo(until, "<")],
    }),
  );
  let polls = $state(0);
  const list = createResource(async (signal) => {
    void polls;
    if (line) {
      const statements = api.surroundingStatements(selection, line);
      const [newer, older] = await Promise.all(statements.map((sql) => query(sql, signal)));
      return { sql: statements.join(), records: api.records([...newer!.rows.toReversed(), ...older!.rows]) };
    }
    const sql = listSql;
    return { sql, records: shown === "patterns" ? [] : api.records((await query(sql, signal)).rows) };
  });
  $effect(() => {
    if (shown !== "live") return;
    const poll = () => list.isLoading || clock.isPaused || document.hidden || (polls += 1);
    const timer = setInterval(poll, TAIL_INTERVAL_MS);
    return () => clearInterval(timer);
  });

  const viewLink = (key: string) =>
    view.linkHere({
      view: key,
      until: undefined,
      line: undefined,
      moment: undefined,
      ...(key === "live" && !("last" in view.time) && timeParameters({ last: 300 })),
    });
</script>

<Heading title="Logs" />

<div class="volume">
  <Panel title="Volume" about="lines by level; drag to zoom" sql={volumeSql}>
    <ResourceView of={volume}>
      {#snippet children({ rows })}
        <Chart
          label="Log volume"
          bars
          height={120}
          times={rows.map((row) => number(row, "t"))}
          series={LEVELS.map(({ name, color }) => ({
            name,
            color,
            values: rows.map((row) => number(row, name)),
          }))}
          format={amount}
        />
      {/snippet}
    </ResourceView>
  </Panel>
</div>

<Panel>
  <div class="head">
    <SegmentedControl
      label="View"
      choices={Object.entries(VIEWS).map(([key, name]) => ({
        name,
        href: viewLink(key),
        isChosen: key === shown,
      }))}
    />
    {#if pattern}
      <a class="pattern" href={view.linkHere({ pattern: undefined })} aria-label="Clear the pattern">
        ✕ <span class="code">{pattern}</span>
      </a>
    {:else if (services.data?.rows.length ?? 0) > 1}
      <ul class="roomy" aria-label="Services with logs">
        {#each services.data?.rows.filter((row) => row.auto_service) ?? [] as row (row.auto_service)}
          <li>
            <Value tag="service" value={text(row, "auto_service")} />
            <span class="quiet">{amount(number(row, "found"))}</span>
          </li>
        {/each}
      </ul>
    {/if}
  </div>
  {#if shown === "patterns"}
    <LogPatterns {selection} />
  {:else}
    <ResourceView of={list}>
      {#snippet children({ sql, records })}
        {#if records.length}
          {#key sql}<LogList {records} />{/key}
        {:else if shown === "live"}
          <Empty title="Waiting for logs" hasTime={false} />
        {:else}
          <Empty title="No logs in this time range">
            <p>
              Configure <code>[logs]</code> in agents, or send logs with OTLP or Loki's protocol.
            </p>
          </Empty>
        {/if}
        {#if !shown && (until || line || records.length === api.RECORDS_MAX)}
          <p class="paging">
            {#if until || line}<a class="button" href={viewLink("")}>Latest</a>{/if}
            {#if records.length >= api.RECORDS_MAX / (line ? 2 : 1)}
              <a
                class="button"
                href={view.linkHere({ until: records.at(-1)!.id })}
                onclick={() => scrollTo(0, 0)}
              >
                Older
              </a>
            {/if}
          </p>
        {/if}
      {/snippet}
    </ResourceView>
  {/if}
</Panel>

<style>
  .volume {
    margin-bottom: 12px;
  }
  .head,
  ul,
  .paging {
    display: flex;
    flex-wrap: wrap;
    align-items: center;
    gap: 4px 16px;
  }
  .head,
  .paging {
    padding: 8px 14px;
  }
  .paging {
    gap: 8px;
    border-top: 1px solid var(--line);
  }
  ul {
    margin: 0;
    padding: 0;
    font-size: 13px;
    list-style: none;
  }
  .pattern {
    flex: 1 1 200px;
    overflow: hidden;
    color: var(--text);
    text-overflow: ellipsis;
    white-space: nowrap;
  }
</style>

<!--
  Requests page: latency heat map, comparison of a selection with the rest, and a request list with live tail.
-->
<script lang="ts">
  import { curl } from "../console/result/result";
  import { csv } from "../shared/csv";
  import { timezone } from "../console/run";
  import { query } from "../shared/api/client";
  import { createResource } from "../shared/api/resource.svelte";
  import type { QueryResult } from "../shared/api/rows";
  import Copy from "../shared/controls/Copy.svelte";
  import SegmentedControl from "../shared/controls/SegmentedControl.svelte";
  import { clockTime, duration } from "../shared/format";
  import Empty from "../shared/page/Empty.svelte";
  import Heading from "../shared/page/Heading.svelte";
  import Panel from "../shared/page/Panel.svelte";
  import ResourceView from "../shared/page/ResourceView.svelte";
  import { clock } from "../shared/state/clock.svelte";
  import { preferences } from "../shared/state/preferences.svelte";
  import { view } from "../shared/state/view.svelte";
  import Differences from "./Differences.svelte";
  import HeatMap from "./HeatMap.svelte";
  import { liveFilter } from "./live/live";
  import { tail } from "./live/tail.svelte";
  import { loadHeat, loadList } from "./load";
  import RequestList from "./RequestList.svelte";
  import * as api from "./requests";

  const isLive = $derived(view.get("live") === "1");
  const boxText = $derived(view.get("box"));
  const box = $derived(api.parseBox(boxText));
  const order = $derived(view.get("sort") || "-time");

  const listSql = $derived(api.listStatement(view.time, view.filter, box, order));
  const heat = createResource(async (signal) => {
    const range = clock.range(view.time);
    return { range, ...(await loadHeat((sql) => query(sql, signal), view.time, view.filter)) };
  });
  const list = createResource(async (signal) => {
    const { time, filter } = view;
    const data = await loadList((sql) => query(sql, signal), clock.range(time), time, filter, box, order);
    return { ...data, requests: data.rows.map(api.request), isTruncated: data.rows.length === api.ROWS_MAX };
  });
  const live = tail(() => (isLive ? view.filter : undefined));
  const ignored = $derived(isLive ? liveFilter(view.filter).ignored : []);

  const boxed = (next: api.Box | undefined) => ({ box: next && api.boxText(next), live: undefined });
  const CHOICES = $derived([
    { name: "Errors", box: { onlyErrors: true } },
    ...(heat.data ? [{ name: "Slowest 5 %", box: api.slowest(heat.data.heat, 0.05) }] : []),
  ]);

  const isChosen = (choice: api.Box) => api.boxText(choice) === boxText;

  /** Describes which requests a truncated list contains. */
  const ENDS: Record<string, string> = { "-time": "latest", time: "earliest", "-duration": "slowest" };

  /** Describes the selection. */
  function words({ from, to, least, most, onlyErrors }: api.Box): string {
    const time = (seconds: number) => clockTime(seconds, preferences.zone);
    const took = least && most ? `${duration(least)} to ${duration(most)}` : "";
    return [
      onlyErrors
        ? "errors"
        : took || (least ? `over ${duration(least)}` : most ? `under ${duration(most)}` : ""),
      from && to ? `${time(from)} – ${time(to)}` : "",
    ]
      .filter(Boolean)
      .join(", ");
  }

  const table = ({ columns, rows }: QueryResult) => ({
    columns: columns.map((name) => ({ name })),
    rows: rows.map((row) => columns.map((name) => row[name] ?? null)),
  });
  const forms = (data: QueryResult) => [
    { name: "JSON", text: () => JSON.stringify(data.rows, null, 2) },
    { name: "CSV", text: () => csv(table(data)) },
    { name: "SQL", text: () => listSql },
    { name: "curl", text: () => curl(location.origin, listSql, timezone()) },
  ];
</script>

<Heading title="Requests" />

<div class={["top", { beside: box }]}>
  <Panel
    title="Latency"
    about="{heat.data?.isEstimated ? '± 9 %, without probes; ' : ''}drag to select"
    sql={heat.data?.sql}
  >
    <ResourceView of={heat}>
      {#snippet children({ heat, range })}
        <HeatMap {heat} {range} {box} select={(next) => view.set(boxed(next))} />
      {/snippet}
    </ResourceView>
    <nav class="choices" aria-label="Select requests">
      {#each CHOICES as choice (choice.name)}
        <a
          class="button"
          aria-current={isChosen(choice.box) ? "true" : undefined}
          href={view.linkHere(boxed(isChosen(choice.box) ? undefined : choice.box))}
        >
          {choice.name}
        </a>
      {/each}
      {#if box && words(box) !== "errors"}
        <a class="selection" href={view.linkHere(boxed(undefined))} aria-label="Clear selection">
          {words(box)} <span class="quiet">✕</span>
        </a>
      {/if}
    </nav>
  </Panel>
  {#if box}
    <Panel title="Comparison" about="selection vs. other requests">
      {#key boxText}<Differences {box} />{/key}
    </Panel>
  {/if}
</div>

<Panel>
  <div class="head">
    <SegmentedControl
      label="Request list"
      choices={[
        { name: box ? "Selected" : "All", href: view.linkHere({ live: undefined }), isChosen: !isLive },
        {
          name: "Live tail",
          href: view.linkHere({ live: "1", box: undefined }),
          isChosen: isLive,
        },
      ]}
    />
    {#if !isLive && list.data?.rows.length}
      <span class="quiet">
        {#if list.data.isTruncated}
          Showing the {ENDS[order] ?? "first"} {list.data.requests.length}. Filter or select to see others.
        {:else}
          {list.data.requests.length}
        {/if}
      </span>
      <span class="copy roomy"><Copy forms={forms(list.data)} /></span>
    {/if}
  </div>
  {#if isLive}
    {#if ignored.length}
      <p class="note">Ignoring filter terms that live tail does not support: {ignored.join(", ")}</p>
    {/if}
    {#if live.current?.failure}
      <p class="note bad" role="alert">{live.current.failure.message} {live.current.failure.advice}</p>
    {/if}
    {#if live.current?.note}<p class="note">{live.current.note}</p>{/if}
    {#if live.current?.rows.length}
      <RequestList requests={live.current.rows} />
    {:else}
      <Empty title="Waiting for requests" hasTime={false}>
        <p>Requests appear here as soon as they complete.</p>
      </Empty>
    {/if}
  {:else}
    <ResourceView of={list}>
      {#snippet children({ requests })}
        {#if requests.length}
          <RequestList {requests} {order} />
        {:else}
          <Empty title="No requests {box ? 'in this selection' : 'in this time range'}">
            {#if box}
              <p><a href={view.linkHere(boxed(undefined))}>Clear selection</a></p>
            {:else}
              <p><a href={view.link("/cluster")}>Check that agents are connected</a></p>
            {/if}
          </Empty>
        {/if}
      {/snippet}
    </ResourceView>
  {/if}
</Panel>

<style>
  .choices {
    display: flex;
    flex-wrap: wrap;
    align-items: center;
    gap: 8px;
  }
  .top {
    display: grid;
    gap: 12px;
    margin-bottom: 12px;
  }
  .choices {
    padding: 6px 14px 12px;
  }
  .choices .button {
    height: 28px;
    font-size: 13px;
  }
  .choices [aria-current] {
    border-color: var(--accent);
    background: var(--accent-ground);
  }
  .selection {
    color: var(--text);
    font-size: 13px;
  }
  .head {
    display: flex;
    flex-wrap: wrap;
    align-items: center;
    gap: 4px 14px;
    padding: 8px 14px;
  }
  .copy {
    margin-left: auto;
  }
  .note {
    padding: 0 14px 8px;
    color: var(--quiet);
    font-size: 13px;
  }
  @media (min-width: 1000px) {
    .beside {
      grid-template-columns: minmax(0, 1.7fr) minmax(340px, 1fr);
    }
  }
</style>

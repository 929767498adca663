<!-- The explorer's list: a page of rows, a log line's context, or the live tail. -->
<script lang="ts">
  import { createResource } from "../../shared/api/resource.svelte";
  import { isTraceId } from "../../shared/filter/filter";
  import Empty from "../../shared/page/Empty.svelte";
  import ResourceView from "../../shared/page/ResourceView.svelte";
  import { clock } from "../../shared/state/clock.svelte";
  import { view } from "../../shared/state/view.svelte";
  import { LOGS } from "../signals";
  import { loadPage, previousStart, type Listing, type Page } from "./list";
  import RowList from "./RowList.svelte";
  import { loadTail, type TailPage } from "./tail";

  let { listing, isLive }: { listing: Listing; isLive: boolean } = $props();

  const TAIL_INTERVAL_MS = 1_000;

  const moment = $derived(view.get("moment"));
  /** The ID of the log line whose context is listed. Links from other pages know only a time. */
  const line = $derived(
    listing.signal !== LOGS || isLive || listing.start
      ? ""
      : view.get("line") || (moment && `${moment}-0-0-0`),
  );

  const wanted = $derived(
    isLive ? { ...listing, time: { last: 0 }, order: undefined, start: undefined } : listing,
  );
  const wantedKey = $derived(JSON.stringify([wanted, line]));

  let tail: { key: string; page: TailPage } | undefined;
  async function follow(own: Listing, key: string, signal: AbortSignal) {
    const previous = tail?.key === key ? tail.page : undefined;
    const page = await loadTail(own, previous, signal);
    if (!signal.aborted) tail = { key, page };
    return page;
  }

  let polls = $state(0);
  const found = createResource(async (signal) => {
    void polls;
    const [own, key] = [wanted, wantedKey];
    const marks = line ? { line: line === `${moment}-0-0-0` ? "" : line, moment: Number(moment) } : {};
    const order = line ? undefined : own.order;
    if (!isLive) tail = undefined;
    const page: Page = await (isLive ? follow(own, key, signal) : loadPage({ ...own, around: line }, signal));
    return { ...page, key, order, marks, columns: own.columns };
  });
  const previous = createResource(
    async (signal) => {
      const { start } = wanted;
      return { of: start, start: start && (await previousStart(wanted, signal)) };
    },
    { live: false },
  );
  $effect(() => {
    if (!isLive) return;
    const poll = () => found.isLoading || clock.isPaused || document.hidden || (polls += 1);
    const timer = setInterval(poll, TAIL_INTERVAL_MS);
    return () => clearInterval(timer);
  });
</script>

<ResourceView of={found} isOutdated={found.data?.key !== wantedKey}>
  {#snippet children({ entries, next, newer, key, order, marks, columns })}
    {const { signal, box } = $derived(listing)}
    {#if listing.start || line}
      <p class="paging">
        <a href={view.linkHere({ start: undefined, line: undefined, moment: undefined })}>First page</a>
        {#if listing.start && previous.data?.of === listing.start}
          <a href={view.linkHere({ start: previous.data.start, row: undefined })}>Previous page</a>
        {/if}
        {#if newer}<a href={view.linkHere({ line: newer, moment: undefined })}>Newer</a>{/if}
      </p>
    {/if}
    {#if entries.length}
      {#key key}<RowList
          {signal}
          {entries}
          {columns}
          {order}
          {...marks}
          next={isLive ? undefined : next}
        />{/key}
    {:else if isLive}
      <Empty title="Waiting for {signal.name}" hasTime={false} />
    {:else}
      <Empty title="No {signal.name} in this {box ? 'selection' : 'time range'}">
        <p>
          {#if isTraceId(view.typedFilter)}
            <a href={view.link(`/trace/${view.typedFilter}`)}>Open the trace with this ID</a>
          {:else if box}
            <a href={view.linkHere({ box: undefined })}>Clear selection</a>
          {:else}
            <a href={view.link("/add-data")}>Add data</a>
          {/if}
        </p>
      </Empty>
    {/if}
  {/snippet}
</ResourceView>

<style>
  .paging {
    display: flex;
    padding: 0 14px 4px;
    font-size: 13px;
    gap: 16px;
  }
</style>

<!--
  A list of requests, spans or log lines. New rows are prepended while the top is visible. Scrolling,
  selecting text, keyboard navigation or an open row pauses updates and shows a count of new rows instead.
-->
<script lang="ts">
  import { onMount } from "svelte";

  import { nextOrder } from "../../shared/controls/table";
  import VirtualList from "../../shared/controls/VirtualList.svelte";
  import { clockTime, date, dateTime, needsDates, preciseTime } from "../../shared/format";
  import { preferences } from "../../shared/state/preferences.svelte";
  import { view } from "../../shared/state/view.svelte";
  import { traceLink } from "../links";
  import { titleOf, type Signal } from "../signals";
  import Cell from "./Cell.svelte";
  import { isSortable, type Entry } from "./list";

  interface Props {
    signal: Signal;
    entries: Entry[];
    columns: string[];
    /** Undefined if the list cannot be sorted. */
    order?: string;
    /** The explorer's filter, if the list is on another page. Clicks then lead to the explorer. */
    filter?: string;
    /** The position of the next page. */
    next?: string;
    /** Marks the log line with this ID, or else the place of this time. */
    line?: string;
    moment?: number;
  }
  let { signal, entries, columns, order, filter, next, line, moment = 0 }: Props = $props();

  /** Moving rows are hard to click, so pause updates briefly after the pointer moves. */
  const AIM_MS = 1_500;
  const WIDTHS = new Map([
    ["request", "minmax(140px, 3.2fr)"],
    ["span_name", "minmax(140px, 3.2fr)"],
    ["body", "minmax(140px, 6fr)"],
    ["level", "42px"],
    ["span_kind_str", "68px"],
    ["status", "minmax(84px, 1fr)"],
    ["duration", "76px"],
    ["size", "68px"],
    ["other", "84px"],
  ]);
  const ON_PHONES = ["request", "span_name", "body", "level", "duration"];

  let list: HTMLDivElement | undefined;
  let rows = $state<ReturnType<typeof VirtualList<Entry>>>();
  let isScrolled = $state(false);
  let isReading = $state(false);
  let isAiming = $state(false);
  let aiming: ReturnType<typeof setTimeout> | undefined;
  let held = $state.raw<{ entries: Entry[]; next?: string }>();

  const opened = $derived(view.get("row"));
  $effect(() => {
    if (isScrolled || isReading || isAiming || opened) held ??= { entries, next };
    else held = undefined;
  });
  const shown = $derived(held ?? { entries, next });
  const fresh = $derived.by(() => {
    const known = new Set(shown.entries.map(({ key }) => key));
    return entries.filter(({ key }) => !known.has(key)).length;
  });

  function aim() {
    isAiming = true;
    clearTimeout(aiming);
    aiming = setTimeout(() => (isAiming = false), AIM_MS);
  }

  function look() {
    // This can fire once more after the component is unmounted.
    if (!list) return;
    const selection = getSelection();
    const isSelecting = !selection?.isCollapsed && list.contains(selection?.anchorNode ?? null);
    isReading = isSelecting || Boolean(list.querySelector(":focus-visible"));
  }

  function release() {
    getSelection()?.empty();
    isReading = false;
    held = undefined;
    if (isScrolled) list?.scrollIntoView();
  }

  const hasProtocols = $derived(new Set(shown.entries.map(({ values }) => values.protocol)).size > 1);
  /** Two of the default columns are worth their space only for some requests. */
  const isUseful = (tag: string) =>
    columns !== signal.columns ||
    (tag === "other"
      ? shown.entries.some(({ values }) => values.other_status)
      : tag !== "response_result" || shown.entries.every(({ values }) => values.protocol === "DNS"));
  const tags = $derived(columns.filter(isUseful));
  const hasTraces = $derived(shown.entries.some(({ trace }) => trace));
  const hasDates = $derived(
    needsDates(
      shown.entries.map(({ time }) => time),
      preferences.zone,
    ),
  );
  const onPhones = $derived(tags.filter((tag) => ON_PHONES.includes(tag)));
  const widths = (tags: string[]) => tags.map((tag) => WIDTHS.get(tag) ?? "minmax(60px, 1fr)").join(" ");
  const classOf = (tag: string) => ({
    number: ["duration", "size", "other"].includes(tag),
    roomy: tag !== "time" && !ON_PHONES.includes(tag),
  });

  const page = $derived(filter === undefined ? undefined : `/${signal.name}`);
  function link(entry: Entry): string {
    if (!entry.id) return traceLink(entry);
    return page ? view.link(page, { filter, row: entry.id }) : view.linkHere({ row: entry.id });
  }

  const marked = $derived(shown.entries.findIndex(({ id, time }) => (line ? id === line : time < moment)));
  onMount(() => void (marked >= 0 && rows?.show(marked)));

  const about = (entry: Entry, at: number) => ({
    "aria-current": (line && at === marked) || undefined,
    "data-before": (!line && at === marked) || undefined,
    "data-open": (opened && entry.id === opened) || undefined,
    onclick: ({ target }: MouseEvent) =>
      (target as Element).closest("a") || !getSelection()?.isCollapsed || view.go(link(entry)),
  });
  const direction = (key: string) =>
    order === key ? "ascending" : order === `-${key}` ? "descending" : undefined;
</script>

<svelte:document onselectionchange={look} />

<!-- svelte-ignore a11y_no_static_element_interactions -->
<div
  class="list"
  bind:this={list}
  onpointermove={aim}
  onfocusin={look}
  onfocusout={() => setTimeout(look)}
  style:--wide="{hasDates ? 168 : 88}px {widths(tags)}
  {hasTraces ? '36px' : ''}"
  style:--narrow="{hasDates ? 104 : 60}px {widths(onPhones).replace('140px', '0')}"
>
  {#if (isScrolled || isReading || opened) && fresh}
    <div class="fresh"><button class="main" onclick={release}>↑ {fresh} new</button></div>
  {/if}
  <VirtualList
    label={signal.title}
    rows={shown.entries}
    key={({ key }) => key}
    columns="var(--columns-now)"
    height={30}
    {about}
    bind:isScrolled
    bind:this={rows}
  >
    {#snippet head()}
      {#each ["time", ...tags] as tag, at (at)}
        <span role="columnheader" class={classOf(tag)} aria-sort={direction(tag)} title={titleOf(tag)}>
          {#if order && isSortable(signal, tag)}
            {const sort = $derived(nextOrder({ key: tag, name: tag, class: "number" }, order))}
            <a href={view.linkHere({ sort, start: undefined })}>{titleOf(tag)}</a>
          {:else}
            {titleOf(tag)}
          {/if}
        </span>
      {/each}
      {#if hasTraces}<span role="columnheader" class="roomy"><span class="unseen">Trace</span></span>{/if}
    {/snippet}
    {#snippet row(entry)}
      {const href = $derived(link(entry))}
      <span role="cell" title={dateTime(entry.time / 1e6, preferences.zone)}>
        <a {href} class="quiet">
          {#if hasDates}
            {const day = $derived(date(entry.time / 1e6, preferences.zone))}
            <span class="roomy">{day.slice(0, 5)}</span>{day.slice(5)}
          {/if}
          {clockTime(entry.time / 1e6, preferences.zone)}<small class="roomy">
            {preciseTime(entry.time, preferences.zone).slice(-4)}
          </small>
        </a>
      </span>
      {#each tags as tag (tag)}
        <span role="cell" class={classOf(tag)}>
          <Cell {tag} values={entry.values} {href} {page} hasProtocol={hasProtocols} />
        </span>
      {/each}
      {#if hasTraces}
        <span role="cell" class="roomy">
          {#if entry.trace}<a href={traceLink(entry)}>Trace</a>{/if}
        </span>
      {/if}
    {/snippet}
  </VirtualList>
</div>
{#if shown.next && !page}
  <p class="next">
    <a
      class="button"
      href={view.linkHere({ start: shown.next, row: undefined })}
      onclick={() => scrollTo(0, 0)}
    >
      {order === "time" ? "Newer" : !order || order === "-time" ? "Older" : "Next page"}
    </a>
  </p>
{/if}

<style>
  .list {
    --columns-now: var(--wide);
    font-size: 13px;
    scroll-margin-top: 50px;
  }
  .list :global([aria-current]) {
    background: var(--warn-ground);
  }
  .list :global([data-open]) {
    background: var(--accent-ground);
  }
  .list :global([data-before]) {
    border-top: 1.5px dashed var(--text);
  }
  /* Fills the row, so that it is easy to hit. */
  .list :global([role="cell"] a) {
    padding: 6px 0;
    outline-offset: -2px;
  }
  .fresh {
    position: sticky;
    top: 40px;
    z-index: 3;
    height: 0;
    text-align: center;
  }
  .fresh button {
    border-radius: 99px;
    box-shadow: 0 3px 12px #0004;
  }
  .number {
    text-align: right;
  }
  small {
    font-size: 12px;
  }
  [role="columnheader"] a {
    color: inherit;
  }
  [aria-sort] {
    color: var(--text);
    font-weight: 600;
  }
  [aria-sort="ascending"] a::after {
    content: " ↑";
  }
  [aria-sort="descending"] a::after {
    content: " ↓";
  }
  .next {
    padding: 8px 14px;
  }
  @media (max-width: 700px) {
    .list {
      --columns-now: var(--narrow);
    }
  }
</style>

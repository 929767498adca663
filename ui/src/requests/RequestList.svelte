<!--
  Request list. New rows are prepended while the top is visible. Scrolling, selecting text or keyboard
  navigation pauses updates and shows a count of new rows instead.
-->
<script lang="ts">
  import { nextOrder } from "../shared/controls/table";
  import VirtualList from "../shared/controls/VirtualList.svelte";
  import Value from "../shared/filter/Value.svelte";
  import { bytes, clockTime, duration } from "../shared/format";
  import { preferences } from "../shared/state/preferences.svelte";
  import { view } from "../shared/state/view.svelte";
  import { requestTitle, type Request } from "./requests";

  interface Props {
    requests: Request[];
    /** Sort order from the URL; undefined for the live stream. */
    order?: string;
  }
  let { requests, order }: Props = $props();

  let isScrolled = $state(false);
  let isReading = $state(false);
  let held = $state.raw<Request[]>();
  let list: HTMLDivElement | undefined;

  /** Moving rows are hard to click, so pause updates briefly after the pointer moves. */
  const AIM_MS = 1_500;
  let isAiming = $state(false);
  let aiming: ReturnType<typeof setTimeout> | undefined;
  function aim() {
    isAiming = true;
    clearTimeout(aiming);
    aiming = setTimeout(() => (isAiming = false), AIM_MS);
  }

  const isHeld = $derived(isScrolled || isReading || isAiming);
  $effect(() => {
    if (!isHeld) held = undefined;
    else held ??= requests;
  });
  // Rows of the previous order must not stay under the new heading.
  $effect(() => {
    void order;
    isAiming = false;
  });
  const shown = $derived(held ?? requests);
  const fresh = $derived.by(() => {
    if (!held || held === requests) return 0;
    const known = new Set(held.map(({ id }) => id));
    return requests.filter(({ id }) => !known.has(id)).length;
  });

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

  // If all rows share a protocol, hide it and show protocol-specific columns instead.
  const protocol = $derived(
    shown.every((one) => one.protocol === shown[0]?.protocol) ? shown[0]?.protocol : undefined,
  );
  const hasDomains = $derived(
    Boolean(protocol) && shown.some(({ domain, resource }) => domain && domain !== resource),
  );
  const hasResults = $derived(protocol === "DNS" && shown.some(({ result }) => result));
  const hasSizes = $derived(protocol?.startsWith("HTTP") && shown.some(({ size }) => size));

  const hasOthers = $derived(shown.some(({ other }) => other));

  const domainName = $derived(protocol?.startsWith("HTTP") ? "Domain" : "Database");
  const widths = $derived(
    [
      "104px",
      "minmax(90px, 1fr)",
      "minmax(90px, 1fr)",
      hasDomains ? "minmax(80px, 1fr)" : "",
      "minmax(140px, 3.2fr)",
      hasResults ? "minmax(100px, 1.4fr)" : "",
      "minmax(96px, 1fr)",
      hasSizes ? "76px" : "",
      "84px",
      hasOthers ? "104px" : "",
    ].join(" "),
  );

  const direction = (key: string) =>
    order === key ? "ascending" : order === `-${key}` ? "descending" : undefined;
  const milliseconds = (micros: number) => `${Math.floor(micros / 1000) % 1000}`.padStart(3, "0");
  const differs = ({ status, other }: Request) => other && other.status !== status;
  const isBad = ({ status }: Request) => status === "server error" || status === "timeout";
</script>

{#snippet column(key: string, name: string, kind = "")}
  <span role="columnheader" class={kind} aria-sort={direction(key)}>
    {#if order === undefined}
      {name}
    {:else}
      <a href={view.linkHere({ sort: nextOrder({ key, name, class: "number" }, order) })}>
        {name}
      </a>
    {/if}
  </span>
{/snippet}

<svelte:document onselectionchange={look} />

<!-- svelte-ignore a11y_no_static_element_interactions -->
<div
  class="list"
  bind:this={list}
  onpointermove={aim}
  onfocusin={look}
  onfocusout={() => setTimeout(look)}
  style:--widths={widths}
>
  {#if (isScrolled || isReading) && fresh}
    <div class="fresh"><button class="main" onclick={release}>↑ {fresh} new</button></div>
  {/if}
  <VirtualList
    label="Requests"
    rows={shown}
    key={({ id }) => id}
    columns="var(--columns-now)"
    bind:isScrolled
  >
    {#snippet head()}
      {@render column("time", "Time")}
      <span role="columnheader" class="roomy">Client</span>
      <span role="columnheader" class="roomy">Service</span>
      {#if hasDomains}<span role="columnheader" class="roomy">{domainName}</span>{/if}
      <span role="columnheader">Request</span>
      {#if hasResults}<span role="columnheader" class="roomy">Result</span>{/if}
      <span role="columnheader" class="roomy">Status</span>
      {#if hasSizes}{@render column("size", "Size", "number roomy")}{/if}
      {@render column("duration", "Duration", "number")}
      {#if hasOthers}<span
          role="columnheader"
          class="number roomy"
          title="As the client observed it, or as the server did if the filter names a client"
        >
          Other side
        </span>{/if}
    {/snippet}
    {#snippet row(one)}
      <span role="cell" class="quiet">
        {clockTime(one.start / 1e6, preferences.zone)}<small class="roomy">.{milliseconds(one.start)}</small>
      </span>
      <span role="cell" class="roomy quiet">
        <Value tag="client" value={one.client} />
      </span>
      <span role="cell" class="roomy">
        <Value tag="server" value={one.server} />
      </span>
      {#if hasDomains}<span role="cell" class="roomy quiet">
          <Value tag="domain" value={one.domain} />
        </span>{/if}
      <span role="cell" class="request" title={requestTitle(one)}>
        <a href={view.link(`/trace/${one.id}`)}>
          <small class="narrow">{one.server}</small>
          {#if !protocol}<small class="roomy">{one.protocol}</small>{/if}
          {requestTitle(one) || "(no details)"}
        </a>
      </span>
      {#if hasResults}<span role="cell" class="roomy quiet" title={one.result}>{one.result}</span>{/if}
      <span
        role="cell"
        title={one.exception}
        class={[
          "roomy",
          { quiet: one.status === "normal", bad: isBad(one), warn: one.status === "client error" },
        ]}
      >
        {#if one.code}<Value tag="code" value={`${one.code}`} />{/if}
        {#if !one.code || one.status !== "normal"}<Value
            tag="status"
            value={one.status.replace("normal", "ok")}
          />{/if}
      </span>
      {#if hasSizes}<span role="cell" class="number roomy quiet">{bytes(one.size)}</span>{/if}
      <span role="cell" class={["number", { bad: isBad(one) }]}>{duration(one.duration)}</span>
      {#if hasOthers}
        <span role="cell" class={["number roomy", differs(one) ? "warn" : "quiet"]} title={one.other?.status}>
          {differs(one)
            ? one.other?.status.replace("normal", "ok")
            : one.other && duration(one.other.duration)}
        </span>
      {/if}
    {/snippet}
  </VirtualList>
</div>

<style>
  .list {
    --columns-now: var(--widths);
    scroll-margin-top: 50px;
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
    color: var(--quiet);
    font-size: 12px;
  }
  .request a {
    color: var(--text);
  }
  .request small {
    margin-right: 7px;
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
  @media (max-width: 700px) {
    .list {
      --columns-now: 68px minmax(0, 1fr) 70px;
    }
  }
</style>

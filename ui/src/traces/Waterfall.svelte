<!--
  Span tree with a timeline. The line under a bar marks the span's time on the critical path. Keyboard: up and
  down move, left and right collapse and expand, Enter shows details.
-->
<script lang="ts">
  import { tick } from "svelte";
  import { SvelteSet } from "svelte/reactivity";

  import { requestTitle } from "../explorer/signals";
  import VirtualList from "../shared/controls/VirtualList.svelte";
  import { duration, roundStep } from "../shared/format";
  import { view } from "../shared/state/view.svelte";
  import type { PathSegment } from "./criticalPath";
  import { isFailed, similarRuns, REASONS, serverTime, type Span } from "./trace";
  import { marks } from "./traceBoxes";

  interface Props {
    spans: Span[];
    segments: PathSegment[];
    colors: Map<string, string>;
    range: { from: number; to: number };
    /** The spans that threw an exception. */
    throwers: Set<Span>;
    /** ID of the selected span. */
    selected: string;
    /** Whether each observation is a separate span, labeled with its signal source. */
    isEach?: boolean;
  }
  let { isEach = false, spans, segments, colors, range, throwers, selected }: Props = $props();

  /** Maximum indentation depth. */
  const LEVELS_MAX = 14;

  const collapsed = new SvelteSet<string>();
  /** IDs of the first spans of expanded runs. */
  const expandedRuns = new SvelteSet<string>();
  let list: HTMLDivElement;
  let rows = $state<VirtualList<Span>>();

  const runs = $derived(similarRuns(spans));
  /** Spans that a row represents: its own, plus the rest of its run unless that is expanded. */
  const inRow = (first: Span) => {
    const others = runs.get(first) ?? [];
    return expandedRuns.has(first.id) || others.some(({ id }) => id === selected)
      ? [first]
      : [first, ...others];
  };
  const shown = $derived.by(() => {
    const hidden = new Set([...runs.keys()].flatMap((first) => inRow(first).slice(1)));
    return spans.filter((span) => {
      const isInClosed = span.parent && (hidden.has(span.parent) || collapsed.has(span.parent.id));
      if (isInClosed) hidden.add(span);
      return !hidden.has(span);
    });
  });
  const segmentsOf = $derived(Map.groupBy(segments, ({ span }) => span));
  const least = $derived(Math.min(...spans.map(({ level }) => level)));

  const whole = $derived(range.to - range.from || 1);
  /** Tick interval of the time axis and its grid lines. */
  const mark = $derived(roundStep(whole));
  const marked = $derived(Array.from({ length: Math.ceil((whole * 0.9) / mark) }, (_, at) => at * mark));
  const share = (time: number) => (time - range.from) / whole;
  const percent = (value: number) => `${(value * 100).toFixed(3)}%`;
  const criticalSegments = (span: Span) => inRow(span).flatMap((one) => segmentsOf.get(one) ?? []);
  const totalDuration = (spans: Span[]) => spans.reduce((sum, { start, end }) => sum + end - start, 0);
  const color = (span: Span) => `var(${isFailed(span) ? "--failed" : colors.get(span.service)})`;

  function toggle(set: SvelteSet<string>, { id }: Span) {
    if (!set.delete(id)) set.add(id);
  }

  async function focus(at: number) {
    const span = shown[at];
    if (!span) return;
    rows?.show(at);
    await tick();
    list.querySelector<HTMLElement>(`[data-span="${span.id}"]`)?.focus({ preventScroll: true });
  }

  function pressed(event: KeyboardEvent) {
    const id = (event.target as HTMLElement).dataset.span;
    const at = shown.findIndex((span) => span.id === id);
    const span = shown[at];
    if (!span) return;
    const isOpen = span.children.length > 0 && !collapsed.has(span.id);
    if (event.key === "ArrowDown") void focus(at + 1);
    else if (event.key === "ArrowUp") void focus(at - 1);
    else if (event.key === "ArrowLeft" && isOpen) collapsed.add(span.id);
    else if (event.key === "ArrowLeft" && span.parent) void focus(shown.indexOf(span.parent));
    else if (event.key === "ArrowRight") collapsed.delete(span.id);
    else return;
    event.preventDefault();
  }

  const about = (span: Span) => ({
    "aria-level": span.level - least + 1,
    "aria-expanded": span.children.length ? !collapsed.has(span.id) : undefined,
    "aria-selected": span.id === selected,
  });
</script>

<!-- svelte-ignore a11y_no_static_element_interactions -->
<div class="waterfall" style:--mark={percent(mark / whole)} bind:this={list} onkeydown={pressed}>
  <VirtualList
    bind:this={rows}
    label="Trace spans"
    role="treegrid"
    rows={shown}
    key={({ id }) => id}
    columns="var(--columns-now)"
    height={28}
    {about}
  >
    {#snippet head()}
      <span role="columnheader">Request</span>
      <span role="columnheader" class="scale" aria-label="Time">
        {#each marked as time (time)}
          <span style:left={percent(time / whole)} class={{ roomy: time }}>
            {time ? duration(time) : "0"}
          </span>
        {/each}
      </span>
      <span role="columnheader" class="number">Duration</span>
    {/snippet}
    {#snippet row(span)}
      {const server = $derived(serverTime(span))}
      <span role="gridcell" class="name" style:--level={Math.min(span.level - least, LEVELS_MAX)}>
        {#if span.children.length}
          <button
            class="plain toggle"
            tabindex="-1"
            aria-label="{collapsed.has(span.id) ? 'Expand' : 'Collapse'} {requestTitle(span)}"
            onclick={() => toggle(collapsed, span)}
          >
            {collapsed.has(span.id) ? "▸" : "▾"}
          </button>
        {:else}
          <i class="toggle"></i>
        {/if}
        <i class="dot" style:background="var({colors.get(span.service)})"></i>
        <a
          data-span={span.id}
          class={{ bad: isFailed(span) }}
          href={view.linkHere({ span: span.id })}
          title="{span.service}: {requestTitle(span)}"
        >
          <b>{span.service}</b>
          {requestTitle(span) || span.protocol}
        </a>
        {#if runs.has(span)}
          <button
            class="alike"
            title="Expand or collapse similar requests"
            onclick={() => toggle(expandedRuns, span)}
          >
            ×{runs.get(span)!.length + 1}
          </button>
        {/if}
        {#if inRow(span).some((one) => throwers.has(one))}<small class="threw">exception</small>{/if}
        {#if REASONS[span.reason]?.isHeuristic}<small
            class="guess"
            title="Linked to its parent by a heuristic"
          >
            inferred
          </small>{/if}
        {#if isEach}<small class="roomy" title={span.hops[0]?.place}>{span.hops[0]?.kind}</small>{/if}
      </span>
      <span role="gridcell" class="bars">
        {#if server.from > span.start || server.to < span.end}
          <i
            class="bar transit"
            style:left={percent(share(span.start))}
            style:width={percent((span.end - span.start) / whole)}
          ></i>
        {/if}
        <i
          class={["bar", { network: isEach && span.hops[0]?.kind === "network" }]}
          style:left={percent(share(server.from))}
          style:width={percent((server.to - server.from) / whole)}
          style:background={color(span)}
        ></i>
        {#each marks(inRow(span).slice(1), range) as { left, width } (left)}
          <i
            class="bar outer"
            style:left={percent(left)}
            style:width={percent(width)}
            style:background={color(span)}
          ></i>
        {/each}
        {#each marks(criticalSegments(span), range) as { left, width } (left)}
          <i class="critical" style:left={percent(left)} style:width={percent(width)}></i>
        {/each}
      </span>
      <span role="gridcell" class={["number", { bad: isFailed(span) }]}>
        {duration(totalDuration(inRow(span)))}
      </span>
    {/snippet}
  </VirtualList>
</div>

<style>
  .waterfall {
    --indent: 11px;
    --columns-now: minmax(240px, 1fr) minmax(0, 1fr) 72px;
  }
  .waterfall :global([aria-selected="true"]) {
    background: var(--accent-ground) !important;
  }
  .number {
    text-align: right;
  }
  .name {
    display: flex;
    align-items: center;
    gap: 6px;
    padding-left: calc(var(--level) * var(--indent));
  }
  .name a {
    flex: 1;
    overflow: hidden;
    color: var(--quiet);
    text-overflow: ellipsis;
  }
  .name a::after {
    /* Make the whole row clickable. */
    position: absolute;
    inset: 0;
    content: "";
  }
  .name a.bad {
    color: var(--bad);
  }
  .name a:focus-visible {
    outline: none;
  }
  .name a:focus-visible::after {
    outline: 2px solid var(--accent);
    outline-offset: -2px;
  }
  .name b {
    color: var(--text);
    font-weight: 600;
  }
  .toggle {
    z-index: 1;
    flex: none;
    justify-content: center;
    width: 14px;
    color: var(--quiet);
  }
  .dot {
    flex: none;
    width: 9px;
    height: 9px;
    border-radius: 3px;
  }
  small {
    padding: 0 6px;
    border-radius: 99px;
    background: var(--raised);
    color: var(--quiet);
    font-size: 11.5px;
  }
  .alike {
    z-index: 1;
    height: 20px;
    padding: 0 7px;
    border-radius: 99px;
    font-size: 12px;
  }
  .threw {
    background: var(--bad-ground);
    color: var(--bad);
  }
  .guess {
    background: var(--warn-ground);
    color: var(--warn);
  }
  .scale,
  .bars {
    position: relative;
    align-self: stretch;
    background: repeating-linear-gradient(90deg, var(--line) 0 1px, transparent 1px var(--mark));
  }
  .scale span {
    position: absolute;
    top: 7px;
    padding-left: 5px;
  }
  .bar,
  .critical {
    position: absolute;
    top: 7px;
    min-width: 2px;
    height: 13px;
    border-radius: 3px;
  }
  .transit {
    background: var(--transit);
  }
  .outer {
    opacity: 0.45;
  }
  .network {
    top: 11px;
    height: 5px;
  }
  .critical {
    top: 21px;
    height: 2px;
    border-radius: 0;
    background: var(--text);
  }
  @media (max-width: 700px) {
    .waterfall {
      --indent: 7px;
      --columns-now: minmax(0, 5fr) minmax(0, 2fr) 58px;
    }
  }
</style>

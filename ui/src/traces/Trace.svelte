<!-- Trace page: all spans of a trace, their timing, and how they were linked. -->
<script lang="ts">
  import { liveKey } from "../explorer/live/live";
  import { requestTitle } from "../explorer/signals";
  import { ApiError, post } from "../shared/api/client";
  import { explore } from "../shared/api/page";
  import { createResource } from "../shared/api/resource.svelte";
  import { text } from "../shared/api/rows";
  import Flame from "../shared/charts/Flame.svelte";
  import SegmentedControl from "../shared/controls/SegmentedControl.svelte";
  import { dateTime, duration, offset, percent } from "../shared/format";
  import Empty from "../shared/page/Empty.svelte";
  import Heading from "../shared/page/Heading.svelte";
  import Panel from "../shared/page/Panel.svelte";
  import ResourceView from "../shared/page/ResourceView.svelte";
  import { clock } from "../shared/state/clock.svelte";
  import { preferences } from "../shared/state/preferences.svelte";
  import { view } from "../shared/state/view.svelte";
  import { IDLE, operations, total, tracePath, TRANSIT } from "./criticalPath";
  import { serviceColors } from "./serviceColors";
  import SpanDetails from "./SpanDetails.svelte";
  import * as api from "./trace";
  import { boxes, type SpanBox } from "./traceBoxes";
  import TraceExceptions from "./TraceExceptions.svelte";
  import TraceSummary from "./TraceSummary.svelte";
  import Waterfall from "./Waterfall.svelte";

  const subject = view.subject;
  /** A request can take this long to be stored, while the live stream or a log line already links to it. */
  const FRESH_SECONDS = 15;
  const RETRY_SECONDS = 1.5;
  const ATTEMPTS = FRESH_SECONDS / RETRY_SECONDS;
  const pause = () => new Promise((resolve) => setTimeout(resolve, RETRY_SECONDS * 1_000));

  async function storedId(signal: AbortSignal): Promise<string> {
    const key = liveKey(subject);
    for (let attempts = 0; key && attempts < ATTEMPTS; attempts++) {
      const { id } = await explore("live_request", key, signal);
      if (id) return id;
      await pause();
    }
    if (key) throw new ApiError("This request has not been stored yet.", "Agents report with a short delay.");
    return subject;
  }
  const found = createResource<api.Trace & { id: string; isAwaited?: boolean }>(
    async (signal, early) => {
      // Read before the first `await`, so that another range loads the trace again.
      const { time } = view;
      const id = await storedId(signal);
      const started = clock.now();
      for (;;) {
        const within = clock.range(time);
        const result = await post<api.QueryResult>(api.PATH, api.traceRequest(id, within), signal);
        const trace = { id, ...api.trace(result) };
        const mayArrive = within.to > started - FRESH_SECONDS && clock.now() < started + FRESH_SECONDS;
        if (trace.hops.length || !mayArrive) return trace;
        early({ ...trace, isAwaited: true });
        await pause();
      }
    },
    { live: false },
  );

  const isEach = $derived(view.get("hops") === "all");
  const requests = $derived(api.spans(found.data?.hops ?? [], false));
  const all = $derived(isEach ? api.spans(found.data?.hops ?? [], true) : requests);
  /** Root of the focused subtree. */
  const top = $derived(all.find(({ id }) => id === view.get("below")));
  const spans = $derived(top ? all.filter((span) => isBelow(span, top)) : all);
  const isBelow = (span: api.Span | undefined, top: api.Span): boolean => {
    while (span && span !== top) span = span.parent;
    return span === top;
  };

  const range = $derived({
    from: spans.reduce((least, { start }) => Math.min(least, start), Infinity),
    to: spans.reduce((most, { end }) => Math.max(most, end), 0),
  });
  const segments = $derived(tracePath(spans));
  const kinds = $derived(operations(spans, segments));
  const colors = $derived(
    serviceColors([...requests, ...all].map(({ service }) => service))
      .set(TRANSIT, "--transit")
      .set(IDLE, "--line"),
  );
  const totalTime = $derived(range.to - range.from || 1);

  const services = $derived(
    [...Map.groupBy(segments, ({ span, isTransit }) => (isTransit ? TRANSIT : span.service))]
      .map(([name, parts]) => ({ name, spent: total(parts) }))
      .concat({ name: IDLE, spent: range.to - range.from - total(segments) })
      .filter(({ spent }) => spent > 0)
      .toSorted((a, b) => b.spent - a.spent),
  );

  /** By the ID of a row, or the span ID that an application gave it. */
  const has = (id: string) => (span: api.Span) =>
    span.hops.some(
      ({ row, kind }) =>
        id && (text(row, "_id") === id || (kind === "application" && text(row, "span_id") === id)),
    );
  /** Those of the span that the page was opened on come first. */
  const isLinked = has(view.get("span"));
  const exceptions = $derived(
    api.thrown(spans).toSorted((a, b) => Number(isLinked(b.span)) - Number(isLinked(a.span))),
  );
  const throwers = $derived(new Set(exceptions.map(({ span }) => span)));
  const chosen = $derived(all.find(has(view.get("span"))));
  const selected = $derived(chosen ?? all.find(has(found.data?.id ?? "")) ?? exceptions[0]?.span ?? all[0]);

  const VIEWS = ["Waterfall", "Flame", "Summary"];
  const shown = $derived(VIEWS.find((name) => name.toLowerCase() === view.get("view")) ?? "Waterfall");
  const title = $derived(all[0] ? requestTitle(all[0]) || all[0].protocol : "Trace");
  const hasApplication = $derived(spans.some(({ hops }) => hops[0]?.kind === "application"));
  const isFresh = $derived(range.to / 1e6 > clock.now() - FRESH_SECONDS);

  const about = ({ span }: SpanBox) => [
    `${span.service}: ${requestTitle(span)}`,
    `${duration(span.end - span.start)}, from ${offset(span.start - range.from)}`,
    `${span.code || ""} ${span.status}`.trim(),
  ];
  const zoom = (id: string) => view.set({ zoom: id || undefined, span: id || undefined });
</script>

<Heading title={title.length > 90 ? `${title.slice(0, 90)}…` : title}>
  {#if all[0]}
    <span class="quiet">
      {duration(range.to - range.from)}, {spans.length}
      {isEach ? "hop" : hasApplication ? "span" : "request"}{spans.length === 1 ? "" : "s"},
      {dateTime(range.from / 1e6, preferences.zone)}
    </span>
  {/if}
</Heading>

<ResourceView of={found}>
  {#snippet children({ isTruncated, isAwaited })}
    {#if all.length === 0}
      <Panel>
        <Empty title="Trace “{subject}” not found in this time range">
          {#if isAwaited}<p role="status">Still looking: a new trace takes a few seconds to arrive.</p>{/if}
          <p>
            Search further back:
            {#each ["1h", "1d", "3d"] as last (last)}
              <a href={view.linkHere({ last, from: undefined, to: undefined })}>{last}</a>{" "}
            {/each}
          </p>
          <p>Individual requests are retained for three days.</p>
        </Empty>
      </Panel>
    {:else}
      {#if isTruncated}
        <p class="note">This trace exceeds the node's lookup limit and may be incomplete.</p>
      {/if}
      {#if isFresh}
        <p class="note">
          This trace is recent, so some spans may not have arrived yet.
          <button class="plain" onclick={() => clock.refresh()}>Refresh</button>
        </p>
      {/if}
      <div class="spent" aria-hidden="true">
        {#each services as { name, spent } (name)}
          <i
            title="{name}: {duration(spent)}"
            style:width="{(spent / totalTime) * 100}%"
            style:background="var({colors.get(name)})"
          ></i>
        {/each}
      </div>
      <ul class="services" aria-label="Critical path time by service">
        {#each services.slice(0, 8) as { name, spent } (name)}
          <li>
            <i style:background="var({colors.get(name)})"></i>{name}
            <b>{duration(spent)}</b> <span class="quiet">{percent(spent / totalTime)}</span>
          </li>
        {/each}
        {#if services.length > 8}<li class="quiet">and {services.length - 8} more</li>{/if}
      </ul>

      {#if exceptions.length}<div class="exceptions"><TraceExceptions {exceptions} /></div>{/if}

      <div class="bar">
        <SegmentedControl
          label="View"
          choices={VIEWS.map((name) => ({
            name,
            href: view.linkHere({ view: name === "Waterfall" ? undefined : name.toLowerCase() }),
            isChosen: name === shown,
          }))}
        />
        <SegmentedControl
          label="Spans"
          choices={[
            { name: "Requests", href: view.linkHere({ hops: undefined }), isChosen: !isEach },
            {
              name: "All hops",
              title: "Show every observation point: application, process and network",
              href: view.linkHere({ hops: "all" }),
              isChosen: isEach,
            },
          ]}
        />
        {#if top}
          <a class="button" href={view.linkHere({ below: undefined })}>Show full trace</a>
        {/if}
        {#if shown === "Waterfall"}
          <span class="hint roomy">
            Gray is time in the network or the client. The line under a bar marks the critical path.
          </span>
        {/if}
      </div>

      <div class="columns">
        <Panel>
          {#if shown === "Waterfall"}
            <Waterfall
              {isEach}
              {spans}
              {segments}
              {colors}
              {range}
              {throwers}
              selected={selected?.id ?? ""}
            />
          {:else if shown === "Flame"}
            <div class="flame">
              <Flame label="Trace" rows={boxes(spans, colors)} zoomed={view.get("zoom")} {zoom} {about} />
            </div>
          {:else}
            <TraceSummary operations={kinds} {colors} {totalTime} />
          {/if}
        </Panel>
        {#if selected}
          <aside class={{ chosen }} aria-label="Details">
            <Panel>
              <div class="head">
                <h2><i style:background="var({colors.get(selected.service)})"></i>{selected.service}</h2>
                {#if chosen}<a href={view.linkHere({ span: undefined })} aria-label="Close">✕</a>{/if}
              </div>
              {#key selected.id + isEach}<SpanDetails span={selected} start={range.from} />{/key}
            </Panel>
          </aside>
        {/if}
      </div>
    {/if}
  {/snippet}
</ResourceView>

<style>
  .note {
    margin-bottom: 10px;
    padding: 8px 14px;
    border-radius: var(--radius);
    background: var(--warn-ground);
  }
  .spent {
    display: flex;
    gap: 1px;
    overflow: hidden;
    height: 10px;
    border-radius: 5px;
  }
  .services {
    display: flex;
    flex-wrap: wrap;
    gap: 2px 20px;
    margin: 8px 0 14px;
    padding: 0;
    font-size: 13px;
    list-style: none;
  }
  .services i,
  h2 i {
    display: inline-block;
    width: 9px;
    height: 9px;
    margin-right: 7px;
    border-radius: 3px;
  }
  .services b {
    margin-left: 4px;
    font-weight: 600;
  }
  .bar {
    display: flex;
    flex-wrap: wrap;
    align-items: center;
    gap: 8px;
    margin-bottom: 12px;
  }
  .exceptions {
    margin-bottom: 12px;
  }
  .hint {
    margin-left: 8px;
    color: var(--quiet);
    font-size: 13px;
  }
  .columns {
    display: grid;
    grid-template-columns: minmax(0, 1fr);
    align-items: start;
    gap: 12px;
  }
  .flame {
    padding: 12px;
  }
  .head {
    display: flex;
    justify-content: space-between;
    padding: 12px 14px 6px;
  }
  @media (min-width: 1000px) {
    .columns {
      grid-template-columns: minmax(0, 1fr) 380px;
    }
    aside {
      position: sticky;
      top: 12px;
      overflow: auto;
      max-height: calc(100vh - 24px);
    }
  }
  @media (max-width: 999px) {
    /* Show the details as a bottom sheet. */
    .chosen {
      position: fixed;
      inset: auto 0 0;
      z-index: 4;
      overflow: auto;
      max-height: 55vh;
      box-shadow: 0 -6px 24px #0004;
    }
  }
</style>

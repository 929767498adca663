<!-- A panel of a dashboard. It fills its parent, and runs its queries only while it is near the screen. -->
<script lang="ts">
  import { untrack, type Snippet } from "svelte";

  import Chart from "../../shared/charts/Chart.svelte";
  import { REDUCERS, tableOf as tableOfLines, type Stacking } from "../../shared/charts/lines";
  import PanelMenu from "../../shared/charts/PanelMenu.svelte";
  import { createSource } from "../../shared/charts/source.svelte";
  import { watchSight } from "../../shared/page/sight";
  import { clock } from "../../shared/state/clock.svelte";
  import { besideBanner } from "../../shared/state/freshness.svelte";
  import { view } from "../../shared/state/view.svelte";
  import { eventsFor, type Annotated } from "../data/annotations";
  import { boundsOf, thresholdsOf } from "../data/fields";
  import { inText, inTitle, type Bindings } from "../data/interpolate";
  import { newTarget, positionOf, typeOf, type Panel } from "../data/model";
  import { requestsOf, runPanel, standalone, type PanelData } from "../data/queries";
  import { bucketsOf, linesOf } from "../data/series";
  import { timelinesOf } from "../data/states";
  import { tableOf } from "../data/transform";
  import Figures from "./Figures.svelte";
  import HeatMap from "./HeatMap.svelte";
  import LogLines from "./LogLines.svelte";
  import StateTimeline from "./StateTimeline.svelte";
  import TablePanel from "./TablePanel.svelte";

  interface Props {
    panel: Panel;
    bindings: Bindings;
    /** Changes when the data should be refreshed. */
    beat?: number;
    annotated?: Annotated[];
    /** Called with the length of its table. */
    onrows?: (count: number) => void;
    /** More entries of the menu. */
    children?: Snippet;
  }
  let { panel, bindings, beat = 0, annotated = [], onrows, children }: Props = $props();

  const type = $derived(typeOf(panel));
  const title = $derived(inTitle(`${panel.title ?? ""}`, bindings));
  const defaults = $derived(panel.fieldConfig?.defaults ?? {});
  /** Moving or renaming a panel does not run its queries again. */
  const queried = $derived.by(() => {
    const { type, datasource, targets, interval, maxDataPoints, transformations } = panel;
    const own = typeOf(panel) && targets;
    return JSON.stringify({ type, datasource, targets: own, interval, maxDataPoints, transformations });
  });

  let isNear = $state(false);
  /** Set if it was out of sight when it should have loaded. */
  let isStale = true;
  let lastBeat = $state(0);
  let wakes = $state(0);
  $effect(() => {
    if (!isNear) return;
    lastBeat = beat;
    if (isStale) untrack(() => (wakes += 1));
  });
  const observe = watchSight((isInSight) => (isNear = isInSight), 200);

  const contextOf = (time = view.time) => ({ range: clock.range(time), now: clock.now(), bindings });
  const { current, earlier } = createSource(
    async (time, signal) => {
      void [lastBeat, wakes, queried, bindings];
      isStale = !untrack(() => isNear);
      const isNeeded = !isStale && (time === view.time || type === "timeseries");
      return isNeeded ? runPanel(JSON.parse(queried) as Panel, contextOf(time), signal) : undefined;
    },
    { live: false },
  );
  const data = $derived(current.data);
  const past = $derived(earlier.failure ? undefined : earlier.data);
  const table = $derived(data && type === "table" ? tableOf(panel, data.tables) : undefined);
  $effect(() => {
    const count = table?.rows.length;
    if (count !== undefined) untrack(() => onrows?.(count));
  });
  const lines = $derived(data && type === "timeseries" ? linesOf(panel, data, bindings) : undefined);
  const range = $derived((void data, clock.range(view.time)));
  const timelines = $derived(
    data && type === "state-timeline" ? timelinesOf(panel, data, bindings, range) : undefined,
  );
  const events = $derived(eventsFor(panel, annotated));
  const isEmpty = $derived(
    !(table?.rows ?? lines?.series ?? timelines ?? (type === "logs" ? data?.lines : data?.series))?.length,
  );
  const notes = $derived([
    ...besideBanner(data?.notes ?? []),
    ...(earlier.failure ? [earlier.failure.message] : []),
  ]);

  const queries = $derived.by(() => {
    try {
      return requestsOf(panel, contextOf());
    } catch {
      // A variable has failed or its value is refused, which running the panel reports.
      return [];
    }
  });

  function chartOptions({ series }: PanelData) {
    const { custom } = defaults;
    const { calcs = [], showLegend = true, displayMode } = panel.options?.legend ?? {};
    const mode = custom?.stacking?.mode ?? (panel.stack ? "normal" : "");
    const reducers = calcs.filter((name) => REDUCERS.has(name));
    const hasThresholds = (custom?.thresholdsStyle?.mode ?? "off") !== "off";
    const thresholds = () =>
      thresholdsOf(
        defaults,
        boundsOf(
          defaults,
          series.flatMap(({ values }) => values),
        ),
      );
    return {
      events,
      bars: custom?.drawStyle === "bars",
      stacking: ["normal", "percent"].includes(mode) ? (mode as Stacking) : undefined,
      thresholds: hasThresholds ? thresholds().filter(({ value }) => Number.isFinite(value)) : [],
      reducers: !showLegend || displayMode === "hidden" ? [] : reducers.length ? reducers : ["lastNotNull"],
      earlier: past?.data && { lines: linesOf(panel, past.data, bindings), offset: past.offset },
    };
  }

  /** The panel for another dashboard, which lacks this one's variables. */
  const copy = () => ({
    ...panel,
    id: undefined,
    datasource: undefined,
    repeat: undefined,
    title,
    interval: panel.interval && inText(`${panel.interval}`, bindings),
    targets: standalone(panel, bindings).map(({ target, language, text }) => ({
      ...target,
      interval: target.interval && inText(`${target.interval}`, bindings),
      legendFormat: target.legendFormat && inText(target.legendFormat, bindings),
      ...newTarget(language, text),
    })),
  });
  const csv = () => table ?? (lines ? tableOfLines(lines) : tableOf({}, data?.tables ?? []));
</script>

<section
  aria-label={title || undefined}
  class={{ small: positionOf(panel).h <= 2 || positionOf(panel).w <= 3 }}
  {@attach observe}
>
  <div class="head">
    {#if title}<h2 title={panel.description ? `${title}: ${panel.description}` : title}>{title}</h2>{/if}
    {#if defaults.custom?.axisLabel}<span class="quiet">{defaults.custom.axisLabel}</span>{/if}
    <!-- A table has no axis that shows what time its figures are for. -->
    {#if type === "table" && panel.description}
      <span class="about quiet">{panel.description}</span>
    {/if}
    {#if children || (type && type !== "text")}
      <PanelMenu
        {title}
        about={panel.description}
        unit={defaults.unit}
        {queries}
        panel={copy}
        canAlert={!["logs", "table", "heatmap"].includes(type ?? "")}
        canCompare={type === "timeseries"}
        table={data && type !== "text" ? csv : undefined}
        {children}
      />
    {/if}
  </div>
  <!-- svelte-ignore a11y_no_noninteractive_tabindex (the keyboard must be able to scroll it) -->
  <div class="body" tabindex={type === "timeseries" ? undefined : 0}>
    {#if current.failure}
      <p role="alert"><span class="bad">{current.failure.message}</span><br />{current.failure.advice}</p>
    {:else if panel.type === "nodeGraph"}
      <p class="quiet"><a href={view.link("/map")}>Open the map</a></p>
    {:else if !type}
      <p class="quiet">Panels of the type “{panel.type ?? "library"}” are not supported.</p>
    {:else if type === "text"}
      {#await import("./Markdown.svelte") then { default: Markdown }}
        <Markdown text={inText(`${panel.options?.content ?? panel.content ?? ""}`, bindings)} />
      {/await}
    {:else if !data}
      {#if isNear}<p class="quiet" role="status">Loading …</p>{/if}
    {:else if isEmpty}
      <p class="quiet">
        {defaults.noValue || (queries.length ? "No data" : "No query that this node can run")}
      </p>
    {:else if lines}
      <Chart label={title} height="fill" {...lines} {...chartOptions(data)} />
    {:else if table}
      <TablePanel {panel} {title} {table} {bindings} />
    {:else if timelines}
      <StateTimeline {timelines} {range} {events} hasTexts={panel.options?.showValue !== "never"} />
    {:else if type === "logs"}
      <LogLines lines={data.lines} />
    {:else if type === "heatmap"}
      <HeatMap label={title} lines={bucketsOf(data)} unit={panel.options?.yAxis?.unit} />
    {:else}
      <Figures {panel} {data} {bindings} />
    {/if}
  </div>
  {#if notes.length && !current.failure}<p class="note quiet" title={notes.join("; ")}>
      Note: {notes.join("; ")}
    </p>{/if}
</section>

<style>
  section {
    --legend-height: 32%;
    display: flex;
    flex-direction: column;
    height: 100%;
    border: 1px solid var(--line);
    border-radius: var(--radius);
    background: var(--surface);
  }
  .head {
    display: flex;
    flex: none;
    align-items: baseline;
    gap: 0 10px;
    padding: 9px 14px 4px;
  }
  .about {
    flex: 1;
    font-size: 13px;
  }
  .small {
    --inset: 6px;
  }
  .small .head {
    position: relative;
    padding: 6px 2px 2px var(--inset);
  }
  .small h2 {
    font-size: 11.5px;
    letter-spacing: -0.02em;
  }
  /* The title needs the menu's place. */
  .small .head :global(details) {
    position: absolute;
    top: 4px;
    right: 10px;
    border-radius: 6px;
    background: var(--surface);
  }
  @media (hover: hover) {
    .small:not(:hover, :focus-within) .head :global(details:not([open])) {
      opacity: 0;
    }
  }
  .head > :is(h2, span),
  .note {
    overflow: hidden;
    text-overflow: ellipsis;
    white-space: nowrap;
  }
  .head span {
    flex: 1;
    font-size: 12.5px;
  }
  .body {
    display: flex;
    flex: 1;
    flex-direction: column;
    overflow: auto;
    min-height: 0;
    container-type: size;
    outline-offset: -2px;
    scrollbar-width: thin;
  }
  /* The body scrolls a table in both directions, below its header. */
  .body :global(div:has(> table)) {
    flex: none;
    overflow: visible;
  }
  .body :global(thead th) {
    position: sticky;
    top: 0;
    background: var(--surface);
  }
  .body > p {
    margin: auto;
    padding: 0 14px 6px;
    text-align: center;
    overflow-wrap: anywhere;
  }
  .note {
    flex: none;
    padding: 2px 14px 6px;
    font-size: 12.5px;
  }
</style>

<!-- A process's profile as a flame graph and a function table, optionally compared with a baseline. -->
<script lang="ts">
  import { createResource } from "../shared/api/resource.svelte";
  import ChartPanel from "../shared/charts/ChartPanel.svelte";
  import Flame from "../shared/charts/Flame.svelte";
  import { sqlQuery } from "../shared/charts/query";
  import { createSource } from "../shared/charts/source.svelte";
  import Hints from "./Hints.svelte";
  import SearchBox from "../shared/controls/SearchBox.svelte";
  import SegmentedControl from "../shared/controls/SegmentedControl.svelte";
  import { amount, clockTime, duration, longDuration, percent, period } from "../shared/format";
  import Heading from "../shared/page/Heading.svelte";
  import Panel from "../shared/page/Panel.svelte";
  import ResourceView from "../shared/page/ResourceView.svelte";
  import { clock } from "../shared/state/clock.svelte";
  import { preferences } from "../shared/state/preferences.svelte";
  import { serviceLink, view } from "../shared/state/view.svelte";
  import FunctionTable from "./FunctionTable.svelte";
  import NoProfile from "./NoProfile.svelte";
  import { ALL, EVENTS, loadAverage, loadChart, tree } from "./profiles";
  import { EARLIER, earlier, frames, functions, matchedShare, total, type Frame, type Range } from "./stacks";

  let { name }: { name: string } = $props();

  const event = $derived(EVENTS.find(({ key }) => key === view.get("event")) ?? EVENTS[0]!);
  const isOnCpu = $derived(event.key === "on-cpu");
  const format = $derived(isOnCpu ? percent : amount);
  const host = $derived(view.get("host"));
  const selector = $derived({ name, host, event: event.key, filter: view.selector });

  const busy = createSource((time, signal) => loadChart(selector, time, signal));
  // Not live: the query is expensive, and the graph should not change while being read.
  const load = async (signal: AbortSignal) => {
    const range = clock.range(view.time);
    const before = earlier(range, view.get("before"));
    const [now, baseline, averages] = await Promise.all([
      tree(selector, range, signal),
      before && tree(selector, before, signal),
      before &&
        Promise.all([loadAverage(selector, before, signal), loadAverage(selector, view.time, signal)]),
    ]);
    const then = baseline && total(baseline) ? baseline : undefined;
    return { now, then, before, range, averages, rows: frames(now, then), functions: functions(now, then) };
  };
  const found = createResource(load, { live: false });

  const wanted = $derived(view.get("find").toLowerCase());
  const isMatch = $derived(wanted ? (frame: Frame) => frame.name.toLowerCase().includes(wanted) : undefined);

  function compare(event: Event & { currentTarget: HTMLSelectElement }) {
    const { value } = event.currentTarget;
    const { from, to } = clock.range(view.time);
    view.set({ before: value === "fixed" ? `${Math.floor(from)}-${Math.ceil(to)}` : value });
  }

  const title = $derived(name === ALL ? `All processes${host ? ` on ${host}` : ""}` : name);
  function about({ name, from, to, own, before }: Frame, all: number): string[] {
    const spent = to - from;
    return [
      name,
      `${percent(spent / all)} of the time, ${duration(spent)}`,
      `${duration(own)} self time`,
      ...(before === undefined ? [] : [`${percent(before)} in the baseline`]),
    ];
  }
  /** An average, with the time that it is of if much of its range has no samples. */
  function average(
    { threads, seconds }: { threads: number; seconds: number },
    { from, to }: Range,
    when: string,
  ) {
    const part = seconds < 0.9 * (to - from) ? ` (in the ${longDuration(seconds)} with samples)` : "";
    return `${format(threads)} ${when}${part}`;
  }
  const LEGEND = [
    ["--flame-program", "program"],
    ["--flame-unnamed", "unsymbolized"],
    ["--flame-kernel", "kernel"],
    ["--flame-thread", "thread"],
  ];
  const CHANGES = [
    ["--flame-less-3", "less"],
    ["--flame-same", "unchanged"],
    ["--flame-more-3", "more"],
  ];
</script>

<Heading {title}>
  <nav aria-label="More about {title}">
    <a href={view.link("/profiles", { event: view.get("event"), host })}>All profiles</a>
    {#if name !== ALL}<a href={serviceLink(name)}>Requests</a>{/if}
  </nav>
</Heading>

<ChartPanel
  title={isOnCpu ? "CPU" : "Waiting threads"}
  about="{isOnCpu ? 'percent of one core; ' : ''}drag to zoom"
  label="{event.name} over time"
  height={116}
  unit={isOnCpu ? "percentunit" : "short"}
  source={busy}
  lines={({ times, threads }) => ({ times, series: [{ name: title, values: threads }] })}
  query={sqlQuery(busy.current.data?.panel_sql)}
/>

<div class="choices">
  <SegmentedControl
    label="Profile type"
    choices={EVENTS.map(({ key, name, about }) => ({
      name,
      title: about,
      href: view.linkHere({ event: key === "on-cpu" ? undefined : key, at: undefined }),
      isChosen: key === event.key,
    }))}
  />
  <select aria-label="Compare with a baseline" value={view.get("before")} onchange={compare}>
    <option value="">Compare with …</option>
    {#each EARLIER as { key, name } (key)}<option value={key}>{name}</option>{/each}
    <option value="fixed">pin this range as the baseline</option>
    {#if view.get("before").includes("-")}<option value={view.get("before")}> pinned baseline </option>{/if}
  </select>
  <SearchBox label="Find functions" />
  {#if isMatch && found.data}
    <span class="quiet">{percent(matchedShare(found.data.rows, isMatch))} of the time</span>
  {/if}
  {#if view.get("at")}<a class="button" href={view.linkHere({ at: undefined })}>Show all</a>{/if}
  {#if found.data}
    <span class="quiet asked" role="status">
      {#if found.isLoading}
        Loading …
      {:else}
        As of {clockTime(found.updatedAt, preferences.zone)}
        <button class="plain" onclick={() => clock.refresh()}>Refresh</button>
      {/if}
    </span>
  {/if}
</div>

<ResourceView of={found}>
  {#snippet children({ now, then, before, range, averages, rows, functions })}
    {#if total(now) === 0}
      <Panel><NoProfile event={event.key} /></Panel>
    {:else}
      {#if before}
        <p class="compared">
          {#if then && averages}
            Compared with {period(before, preferences.zone)}: {average(averages[0], before, "before")},
            {average(averages[1], range, "now")}. Gray means no significant change.
          {:else}
            <b>No profile for {period(before, preferences.zone)}.</b> Choose another baseline.
          {/if}
        </p>
      {/if}
      <Hints hints={now.hints} />
      <div class="beside">
        <Panel title="Flame graph" about="callers above callees">
          <Flame
            label="Flame graph of {title}"
            {rows}
            zoomed={view.get("at")}
            zoom={(id) => view.set({ at: id })}
            {isMatch}
            about={(frame) => about(frame, total(now))}
          />
          <p class="legend">
            {#each then ? CHANGES : LEGEND as [color, words] (color)}
              <span><i style:background="var({color})"></i>{words}</span>
            {/each}
            {#if now.isTruncated}<span>Rare stacks are omitted.</span>{/if}
          </p>
        </Panel>
        <Panel title="Functions" about="by self time">
          <FunctionTable {functions} isCompared={Boolean(then)} {wanted} />
        </Panel>
      </div>
    {/if}
  {/snippet}
</ResourceView>

<style>
  nav {
    display: flex;
    gap: 14px;
  }
  .choices {
    display: flex;
    flex-wrap: wrap;
    align-items: center;
    gap: 8px 12px;
    margin: 12px 0;
  }
  .asked {
    margin-left: auto;
  }
  .compared {
    margin-bottom: 12px;
  }
  .beside {
    display: grid;
    grid-template-columns: minmax(0, 1fr) minmax(0, 420px);
    align-items: start;
    gap: 12px;
  }
  .legend {
    display: flex;
    flex-wrap: wrap;
    gap: 2px 16px;
    padding: 8px 14px 10px;
    color: var(--quiet);
    font-size: 12.5px;
  }
  i {
    display: inline-block;
    width: 10px;
    height: 10px;
    margin-right: 6px;
    border-radius: 2px;
    vertical-align: -1px;
  }
  @media (max-width: 1100px) {
    .beside {
      grid-template-columns: minmax(0, 1fr);
    }
  }
</style>

<!-- The explorer for requests, spans and logs: facets, a chart, and the rows as a list or in groups. -->
<script lang="ts">
  import { MediaQuery } from "svelte/reactivity";

  import { createResource } from "../shared/api/resource.svelte";
  import { createSource } from "../shared/charts/source.svelte";
  import Dropdown from "../shared/controls/Dropdown.svelte";
  import SegmentedControl from "../shared/controls/SegmentedControl.svelte";
  import { readsAll } from "../shared/filter/ScannedPart.svelte";
  import Heading from "../shared/page/Heading.svelte";
  import Panel from "../shared/page/Panel.svelte";
  import { clock } from "../shared/state/clock.svelte";
  import { timeParameters } from "../shared/state/url";
  import { view } from "../shared/state/view.svelte";
  import Comparison from "./analysis/Comparison.svelte";
  import Facets from "./analysis/Facets.svelte";
  import Groups from "./analysis/Groups.svelte";
  import { parseBox } from "./box";
  import FieldList from "./FieldList.svelte";
  import LanguageSwitch from "./languages/LanguageSwitch.svelte";
  import Details from "./list/Details.svelte";
  import Download from "./list/Download.svelte";
  import { translate } from "./list/list";
  import Rows from "./list/Rows.svelte";
  import LiveRequests from "./live/LiveRequests.svelte";
  import LogPatterns from "./logs/LogPatterns.svelte";
  import { loadOverview } from "./overview";
  import OverviewPanel from "./OverviewPanel.svelte";
  import SavedViews from "./SavedViews.svelte";
  import { fieldsIn, LOGS, REQUESTS, SIGNALS } from "./signals";

  const signal = SIGNALS.find(({ name }) => name === view.page)!;
  const VIEWS = {
    "": "List",
    groups: "Groups",
    ...(signal === LOGS && { patterns: "Patterns" }),
    live: "Live tail",
  };

  /** A parameter as a value of its own, so that a change of another one refetches nothing. */
  function parameter<T>(name: string, parse: (text: string) => T) {
    const text = $derived(view.get(name));
    const value = $derived(parse(text));
    return () => value;
  }
  const shown = parameter("view", String);
  const pattern = parameter("pattern", (text) => (signal === LOGS ? text : ""));
  const box = parameter("box", parseBox);
  const columns = parameter("columns", (text) => fieldsIn(text, signal.columns, true));
  const groups = parameter("group", (text) => fieldsIn(text, signal.groups));
  const order = parameter("sort", (text) => text || "-time");
  const start = parameter("start", String);

  const selection = $derived({ signal, time: view.time, filter: view.filter, pattern: pattern() });
  const boxed = $derived({ ...selection, box: box() });
  const listing = $derived({ ...boxed, columns: columns(), order: order(), start: start() });
  const translation = createResource((abort) => translate(listing, abort), { live: false });
  let groupsSql = $state<string>();

  const source = createSource((time, abort) =>
    loadOverview({ ...selection, time }, clock.range(time), abort, readsAll()),
  );
  const overview = source.current;

  const isWide = new MediaQuery("min-width: 1100px");
  let hasFacets = $derived(isWide.current);

  const viewLink = (key: string) =>
    view.linkHere({
      view: key,
      ...{ start: undefined, line: undefined, moment: undefined, row: undefined },
      ...(key === "live" && { box: undefined, ...(!("last" in view.time) && timeParameters({ last: 300 })) }),
    });
</script>

<Heading title={signal.title}>
  <LanguageSwitch {signal} sql={shown() === "groups" ? groupsSql : translation.data?.sql} />
  {#snippet controls()}<SavedViews />{/snippet}
</Heading>

<div class="explorer">
  <details bind:open={hasFacets}>
    <summary>Facets</summary>
    {#if hasFacets && overview.data && !overview.failure}<Facets
        {selection}
        overview={overview.data}
        box={box()}
      />{/if}
  </details>
  <div class="results">
    <div class={["top", { beside: box() }]}>
      <OverviewPanel {selection} {source} box={box()} />
      {#if box()}
        <Panel title="Comparison" about="selection vs. other {signal.name}">
          {#key boxed}<Comparison selection={boxed} />{/key}
        </Panel>
      {/if}
    </div>
    <Panel>
      <div class="tools">
        <SegmentedControl
          label="View"
          choices={Object.entries(VIEWS).map(([key, name]) => ({
            name,
            href: viewLink(key),
            isChosen: key === shown(),
          }))}
        />
        <span class="pattern">
          {#if pattern()}
            <a href={view.linkHere({ pattern: undefined })} aria-label="Clear the pattern">
              ✕ <span class="code">{pattern()}</span>
            </a>
          {/if}
        </span>
        {#if !shown()}
          <span class="roomy">
            <Dropdown label="Columns">
              <FieldList {signal} tags={columns()} label="Add a column" parameter="columns" />
            </Dropdown>
          </span>
          <Download {listing} />
        {/if}
      </div>
      {#if shown() === "groups"}
        <Groups selection={boxed} tags={groups()} bind:sql={groupsSql} />
      {:else if shown() === "patterns" && signal === LOGS}
        <LogPatterns selection={boxed} />
      {:else if shown() === "live" && signal === REQUESTS}
        <LiveRequests />
      {:else}
        <Rows {listing} isLive={shown() === "live"} />
      {/if}
    </Panel>
  </div>
</div>
{#if view.get("row")}
  {#key view.get("row")}<Details {selection} id={view.get("row")} columns={columns()} />{/key}
{/if}

<style>
  .explorer,
  .results,
  .top {
    display: grid;
    grid-template-columns: minmax(0, 1fr);
    gap: 12px;
  }
  summary {
    color: var(--quiet);
    line-height: 24px;
    cursor: pointer;
  }
  .tools {
    display: flex;
    flex-wrap: wrap;
    align-items: center;
    gap: 4px 8px;
    padding: 8px 14px;
  }
  .pattern {
    flex: 1 1 0;
    overflow: hidden;
    text-overflow: ellipsis;
    white-space: nowrap;
  }
  .pattern:has(a) {
    flex-basis: 160px;
  }
  .pattern a {
    color: var(--text);
  }
  @media (min-width: 1100px) {
    .explorer {
      grid-template-columns: 196px minmax(0, 1fr);
      align-items: start;
      column-gap: 8px;
    }
    [open] summary {
      display: none;
    }
    .beside {
      grid-template-columns: minmax(0, 1.2fr) minmax(340px, 1fr);
    }
  }
</style>

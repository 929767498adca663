<!-- The explorer's chart, and the selections that it offers. -->
<script lang="ts">
  import ChartPanel from "../shared/charts/ChartPanel.svelte";
  import PanelMenu from "../shared/charts/PanelMenu.svelte";
  import { sqlQuery } from "../shared/charts/query";
  import type { Source } from "../shared/charts/source.svelte";
  import ScannedPart from "../shared/filter/ScannedPart.svelte";
  import { duration, period } from "../shared/format";
  import Panel from "../shared/page/Panel.svelte";
  import ResourceView from "../shared/page/ResourceView.svelte";
  import { preferences } from "../shared/state/preferences.svelte";
  import { view } from "../shared/state/view.svelte";
  import { boxText, type Box } from "./box";
  import { slowest } from "./heat/heat";
  import HeatMap from "./heat/HeatMap.svelte";
  import type { Overview } from "./overview";
  import { LOGS, REQUESTS, type Selection } from "./signals";

  let { selection, source, box }: { selection: Selection; source: Source<Overview>; box?: Box } = $props();

  const overview = $derived(source.current);
  const query = $derived(sqlQuery(overview.data?.panel_sql));
  const heat = $derived(overview.data?.heat);
  const remarks = $derived([
    heat && selection.signal === REQUESTS && `${heat.is_client_side ? "client" : "server"} side`,
    heat?.is_estimated && "± 9 %, without probes",
    "drag to select",
  ]);

  const volume = ({ times, totals, errors, warnings }: Overview) => ({
    times,
    series: [
      { name: "errors", color: "--bad", values: errors },
      { name: "warnings", color: "--warn-fill", values: warnings },
      {
        name: "others",
        color: "--neutral-fill",
        values: totals.map((total, at) => total - errors[at]! - warnings[at]!),
      },
    ],
  });

  const boxed = (next?: Box) => ({
    box: next && boxText(next),
    view: view.get("view").replace("live", ""),
    start: undefined,
  });
  const slow = $derived(heat && slowest(heat, 0.05));
  const choices = $derived([
    { name: "Errors", box: { onlyErrors: true } },
    ...(slow ? [{ name: `Slowest ${Math.round(slow.share * 100)} %`, box: slow.box }] : []),
  ]);
  const isChosen = (choice: Box) => boxText(choice) === view.get("box");

  /** Describes the selection. */
  function words({ from, to, least, most, onlyErrors }: Box): string {
    const took = least && most ? `${duration(least)} to ${duration(most)}` : "";
    return [
      onlyErrors
        ? "errors"
        : took || (least ? `over ${duration(least)}` : most ? `under ${duration(most)}` : ""),
      from && to ? period({ from, to }, preferences.zone) : "",
    ]
      .filter(Boolean)
      .join(", ");
  }
</script>

{#if selection.signal === LOGS}
  <ChartPanel
    title="Volume"
    about="lines by level; drag to zoom"
    label="Log volume"
    bars
    height={120}
    {source}
    {query}
    lines={volume}
  >
    {@render selections()}
  </ChartPanel>
{:else}
  <Panel title="Latency" about={remarks.filter(Boolean).join("; ")}>
    {#snippet menu()}<PanelMenu title="Latency" unit="µs" queries={query && [query]} />{/snippet}
    <div class="heat">
      <ResourceView of={overview}>
        {#snippet children({ heat, range, part_seconds })}
          <div class="part"><ScannedPart seconds={part_seconds} /></div>
          <HeatMap
            heat={heat!}
            {range}
            {box}
            noun={selection.signal.name}
            select={(next) => view.set(boxed(next))}
          />
        {/snippet}
      </ResourceView>
    </div>
    {@render selections()}
  </Panel>
{/if}

{#snippet selections()}
  <nav aria-label="Select and compare">
    <span class="quiet">Compare</span>
    {#each choices as choice, at (at)}
      <a
        class="button"
        aria-current={isChosen(choice.box) ? "true" : undefined}
        href={view.linkHere(boxed(isChosen(choice.box) ? undefined : choice.box))}
      >
        {choice.name}
      </a>
    {/each}
    {#if box && words(box) !== "errors"}
      <a class="selection" href={view.linkHere(boxed())} aria-label="Clear selection">
        {words(box)} <span class="quiet">✕</span>
      </a>
    {/if}
  </nav>
{/snippet}

<style>
  /* The list below must not move when the heat map arrives. */
  .heat {
    min-height: 170px;
  }
  .part {
    padding: 0 14px;
  }
  nav {
    display: flex;
    flex-wrap: wrap;
    align-items: center;
    gap: 8px;
    padding: 4px 14px 10px;
    font-size: 13px;
  }
  .button {
    height: 28px;
  }
  [aria-current] {
    border-color: var(--accent);
    background: var(--accent-ground);
  }
  .selection {
    color: var(--text);
  }
</style>

<!-- A dashboard's rows and panels, for viewing. On phones, panels are stacked. -->
<script lang="ts">
  import { SvelteMap } from "svelte/reactivity";

  import { view } from "../shared/state/view.svelte";
  import type { Annotated } from "./data/annotations";
  import { inTitle, type Bindings } from "./data/interpolate";
  import { COLUMNS, packed, positionOf, typeOf, type Model, type Panel } from "./data/model";
  import { repeated } from "./data/repeats";
  import SafePanel from "./panels/SafePanel.svelte";

  interface Props {
    model: Model;
    bindings: Bindings;
    beat: number;
    annotated: Annotated[];
  }
  let { model, bindings: all, beat, annotated }: Props = $props();

  /** The indexes of the rows that are not as the dashboard has them. */
  const toggled = $derived(view.get("rows").split(".").filter(Boolean).map(Number));

  /** A table's title, header and note take about three of the grid's rows, and each of its own rows one. */
  const TABLE_FRAME = 3;
  const tableRows = new SvelteMap<string, number>();
  const keyOf = (section: number, panel: Panel) => `${section}.${panel.gridPos?.y}`;

  /** A table that has the whole width is no taller than its rows. */
  function heightOf(section: number, panel: Panel): number {
    const { w, h } = positionOf(panel);
    const isWhole = w === COLUMNS && typeOf(panel) === "table";
    return isWhole ? Math.min(h, (tableRows.get(keyOf(section, panel)) ?? h) + TABLE_FRAME) : h;
  }

  function toggle(index: number) {
    const next = toggled.includes(index) ? toggled.filter((it) => it !== index) : [...toggled, index];
    view.set({ rows: next.join(".") }, { replace: true });
  }
</script>

{#each repeated(model, all) as { row, bindings, panels }, index (index)}
  {const isOpen = $derived(Boolean(row?.collapsed) === toggled.includes(index))}
  {#if row}
    <h2>
      <button class="plain" aria-expanded={isOpen} onclick={() => toggle(index)}>
        <span class="quiet" aria-hidden="true">{isOpen ? "▾" : "▸"}</span>
        {inTitle(`${row.title || "Row"}`, bindings)}
        {#if !isOpen}<small class="quiet">
            {panels.size}
            {panels.size === 1 ? "panel" : "panels"}
          </small>{/if}
      </button>
    </h2>
  {/if}
  {#if isOpen && panels.size}
    <div class="grid">
      {#each packed([...panels.keys()], (panel) => heightOf(index, panel)) as { panel, x, y, w, h }, at (at)}
        <div
          class={{ half: w <= 6 && ["stat", "gauge"].includes(typeOf(panel) ?? "") }}
          style:--columns="{x + 1} / span {w}"
          style:--row={y + 1}
          style:--height={h}
        >
          <SafePanel
            {panel}
            bindings={panels.get(panel) ?? bindings}
            {beat}
            {annotated}
            onrows={(count) => tableRows.set(keyOf(index, panel), count)}
          />
        </div>
      {/each}
    </div>
  {/if}
{/each}

<style>
  .grid {
    display: grid;
    grid-auto-rows: 30px;
    grid-template-columns: repeat(24, minmax(0, 1fr));
    gap: 8px;
    margin-bottom: 12px;
  }
  .grid > div {
    grid-row: var(--row) / span var(--height);
    grid-column: var(--columns);
    min-width: 0;
  }
  h2 {
    margin: 6px 0;
  }
  h2 button {
    min-height: 28px;
    color: var(--text);
    text-align: left;
    white-space: normal;
  }
  small {
    font-weight: 400;
  }
  @media (max-width: 700px) {
    .grid {
      grid-template-columns: repeat(2, minmax(0, 1fr));
    }
    .grid > div {
      grid-row: span var(--height);
      grid-column: span 2;
    }
    .grid > .half {
      grid-column: span 1;
    }
  }
</style>

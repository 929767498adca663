<!-- The panels of one row, which can be dragged by their titles and resized at their corners. -->
<script lang="ts">
  import { GridStack, type GridStackNode } from "gridstack";
  import "gridstack/dist/gridstack.min.css";
  import { untrack, type Snippet } from "svelte";

  import { COLUMNS, packed, type Panel } from "../data/model";

  /** gridstack owns the positions, so recreate this component when the list changes. */
  let { panels, children }: { panels: Panel[]; children: Snippet<[Panel]> } = $props();

  const places = untrack(() => packed(panels));

  function arrange(element: HTMLElement) {
    const options = {
      column: COLUMNS,
      cellHeight: 38,
      margin: 4,
      handle: ".handle",
      alwaysShowResizeHandle: true,
    };
    const grid = GridStack.init(options, element)!;
    grid.on("change", () => {
      for (const { id, x = 0, y = 0, w = 1, h = 1 } of grid.engine.nodes as GridStackNode[]) {
        places[Number(id)]!.panel.gridPos = { x, y, w, h };
      }
    });
    return () => void grid.destroy(false);
  }
</script>

<div class="grid-stack" {@attach arrange}>
  {#each places as { panel, x, y, w, h }, at (at)}
    <div class="grid-stack-item" {...{ "gs-id": at, "gs-x": x, "gs-y": y, "gs-w": w, "gs-h": h }}>
      <div class="grid-stack-item-content">
        {@render children(panel)}
        <div class="handle" title="Drag to move"></div>
      </div>
    </div>
  {/each}
</div>

<style>
  .grid-stack {
    margin: 0 -4px 8px;
  }
  /* For the menu. */
  .grid-stack > .grid-stack-item > .grid-stack-item-content {
    overflow: visible;
  }
  .handle {
    position: absolute;
    inset: 0 40px auto 0;
    height: 34px;
    cursor: move;
  }
  /* gridstack's own icon is a data: URL, which the Content Security Policy forbids. */
  .grid-stack :global(.grid-stack-item > .ui-resizable-se) {
    border: solid var(--line-strong);
    border-width: 0 3px 3px 0;
    border-radius: 0 0 var(--radius) 0;
    background: none;
    transform: none;
  }
</style>

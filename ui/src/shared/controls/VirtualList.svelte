<!--
  Virtualized list of fixed-height rows that scrolls with the page. `head` and `row` render the cells;
  `columns` is a `grid-template-columns` value.
-->
<script lang="ts" generics="Row">
  import type { Snippet } from "svelte";

  interface Props {
    /** Accessible label. */
    label: string;
    rows: Row[];
    key: (row: Row) => string | number;
    /** Column widths, in CSS syntax. */
    columns: string;
    height?: number;
    head: Snippet;
    row: Snippet<[Row, number]>;
    /** Use "treegrid" for nested rows, and supply their ARIA attributes with `about`. */
    role?: "table" | "treegrid";
    about?: (row: Row, index: number) => Record<string, unknown>;
    /** Whether the top of the list has scrolled out of view. */
    isScrolled?: boolean;
  }
  let {
    label,
    rows,
    key,
    columns,
    height = 34,
    head,
    row,
    role = "table",
    about,
    isScrolled = $bindable(false),
  }: Props = $props();

  /** Extra rows rendered above and below the viewport to avoid gaps during fast scrolling. */
  const OVERSCAN = 12;

  let body = $state<HTMLDivElement>();
  /** Pixels of the list above the viewport, and the viewport height. */
  let above = $state(0);
  let windowHeight = $state(innerHeight);

  function look() {
    const top = body?.getBoundingClientRect().top ?? 0;
    above = Math.max(0, -top);
    isScrolled = top < 0;
  }
  $effect(() => {
    void rows.length;
    look();
  });

  const first = $derived(Math.max(0, Math.floor(above / height) - OVERSCAN));
  const shown = $derived(rows.slice(first, first + Math.ceil(windowHeight / height) + 2 * OVERSCAN));

  /** Scrolls a row into view. */
  export function show(index: number) {
    if (!body) return;
    const top = body.getBoundingClientRect().top + index * height;
    if (top < 2 * height || top > innerHeight - 2 * height) scrollBy({ top: top - innerHeight / 2 });
  }
</script>

<svelte:window onscroll={look} onresize={look} bind:innerHeight={windowHeight} />

<div
  class="rows"
  {role}
  aria-label={label}
  aria-rowcount={rows.length + 1}
  style:--columns={columns}
  style:--height="{height}px"
>
  <div class="line head" role="row" aria-rowindex="1">{@render head()}</div>
  <div role="rowgroup" bind:this={body} style:height="{rows.length * height}px">
    <div role="presentation" style:transform="translateY({first * height}px)">
      {#each shown as one, at (key(one))}
        <div class="line" role="row" aria-rowindex={first + at + 2} {...about?.(one, first + at)}>
          {@render row(one, first + at)}
        </div>
      {/each}
    </div>
  </div>
</div>

<style>
  .line {
    position: relative;
    display: grid;
    grid-template-columns: var(--columns);
    align-items: center;
    column-gap: 12px;
    height: var(--height);
    padding: 0 14px;
    border-bottom: 1px solid var(--line);
  }
  .line:not(.head):hover {
    background: var(--raised);
  }
  .rows :global([role="row"] > *) {
    min-width: 0;
    overflow: hidden;
    text-overflow: ellipsis;
    white-space: nowrap;
  }
  .head {
    position: sticky;
    top: 0;
    z-index: 2;
    height: 32px;
    background: var(--surface);
    color: var(--quiet);
    font-size: 12.5px;
  }
</style>

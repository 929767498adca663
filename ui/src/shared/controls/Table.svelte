<!--
  Sortable table that keeps its sort order in the URL. `row` renders the cells: a <th scope="row"> followed by
  <td> elements with their column's class, such as <td class="number">.
-->
<script lang="ts" generics="Row">
  import type { Snippet } from "svelte";

  import { view } from "../state/view.svelte";
  import { nextOrder, ordered, type Column } from "./table";

  interface Props {
    /** Accessible label. */
    label: string;
    columns: Column<Row>[];
    rows: Row[];
    key: (row: Row) => string | number;
    row: Snippet<[Row]>;
    /** Default sort order. */
    order?: string;
    /** URL parameter for the sort order, for pages with several tables. */
    parameter?: string;
    /** Number of rows shown initially. */
    rowsShown?: number;
    /** The rows are already in the order that the URL names. */
    isSorted?: boolean;
  }
  let {
    label,
    columns,
    rows,
    key,
    row,
    order = "",
    parameter = "sort",
    rowsShown = 100,
    isSorted,
  }: Props = $props();

  let more = $state(0);
  const current = $derived(view.get(parameter) || order);

  /** While the table is hovered, a refresh updates values but does not reorder rows. */
  let isRead = $state(false);
  let held: { order: string; places: Map<string | number, number> } | undefined;
  const sorted = $derived.by(() => {
    let result = isSorted ? rows : ordered(rows, columns, current);
    if (isRead && held?.order === current) {
      const place = (row: Row) => held?.places.get(key(row)) ?? rows.length;
      result = result.toSorted((a, b) => place(a) - place(b));
    }
    held = { order: current, places: new Map(result.map((row, at) => [key(row), at])) };
    return result;
  });
  const shown = $derived(sorted.slice(0, rowsShown + more));
  const direction = (column: Column<Row>) =>
    current === column.key ? "ascending" : current === `-${column.key}` ? "descending" : undefined;
</script>

<div class="scroll">
  <table aria-label={label}>
    <thead>
      <tr>
        {#each columns as column (column.key)}
          <th scope="col" class={column.class} title={column.title} aria-sort={direction(column)}>
            {#if column.by}
              <a href={view.linkHere({ [parameter]: nextOrder(column, current) })}>{column.name}</a>
            {:else}
              {column.name}
            {/if}
          </th>
        {/each}
      </tr>
    </thead>
    <tbody onpointerenter={() => (isRead = true)} onpointerleave={() => (isRead = false)}>
      {#each shown as one (key(one))}
        <tr>{@render row(one)}</tr>
      {/each}
    </tbody>
  </table>
</div>
{#if rows.length > shown.length}
  <p class="more">
    {shown.length} of {rows.length}
    <button type="button" onclick={() => (more += 200)}>Show more</button>
  </p>
{/if}

<style>
  .scroll {
    overflow-x: auto;
  }
  table {
    width: 100%;
    border-collapse: collapse;
  }
  .scroll :global(:is(th, td)) {
    height: 36px;
    padding: 3px 10px;
    border-bottom: 1px solid var(--line);
    font-weight: 400;
    text-align: left;
    white-space: nowrap;
  }
  .scroll :global(:is(th, td):first-child) {
    padding-left: 14px;
  }
  .scroll :global(:is(th, td):last-child) {
    padding-right: 14px;
  }
  .scroll :global(tbody tr:last-child > *) {
    border-bottom: 0;
  }
  .scroll :global(th[scope="row"]) {
    font-weight: 550;
  }
  /* A table is mostly links, so they look like its text until hovered. */
  :where(.scroll) :global(tbody a) {
    color: inherit;
  }
  .scroll :global(tbody a:hover) {
    color: var(--accent);
  }
  .scroll :global(.number) {
    text-align: right;
  }
  thead th {
    height: 32px;
    color: var(--quiet);
    font-size: 12.5px;
  }
  thead a {
    color: inherit;
  }
  thead th[aria-sort] {
    color: var(--text);
    font-weight: 600;
  }
  thead th[aria-sort="ascending"] a::after {
    content: " ↑";
  }
  thead th[aria-sort="descending"] a::after {
    content: " ↓";
  }
  tbody tr:hover {
    background: var(--raised);
  }
  .more {
    padding: 10px 14px;
    color: var(--quiet);
  }
</style>

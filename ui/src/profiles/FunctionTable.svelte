<!-- Functions aggregated across call sites, sorted by self time. -->
<script lang="ts">
  import type { Column } from "../shared/controls/table";
  import Table from "../shared/controls/Table.svelte";
  import { DASH, percent } from "../shared/format";
  import { view } from "../shared/state/view.svelte";
  import type { FunctionTime } from "./stacks";

  interface Props {
    functions: FunctionTime[];
    /** Whether there is a baseline. */
    isCompared: boolean;
    /** Lowercase substring to filter function names by. */
    wanted: string;
  }
  let { functions, isCompared, wanted }: Props = $props();

  const columns: Column<FunctionTime>[] = $derived([
    { key: "name", name: "Function", by: ({ name }) => name },
    {
      key: "own",
      name: "Self time",
      class: "number",
      title: "Time in the function, excluding callees",
      by: ({ own }) => own,
    },
    isCompared
      ? {
          key: "change",
          name: "Change",
          class: "number",
          title: "Change in self time, as a share of the whole profile",
          by: ({ change }) => change,
        }
      : {
          key: "total",
          name: "Total time",
          class: "number",
          title: "Time in the function, including callees",
          by: ({ total }) => total,
        },
  ]);
  const shown = $derived(functions.filter(({ name }) => name.toLowerCase().includes(wanted)));
  const changed = (change: number) =>
    change ? `${change > 0 ? "+" : "−"}${percent(Math.abs(change))}` : DASH;
</script>

<Table
  label="Functions"
  {columns}
  rows={shown}
  key={({ name }) => name}
  order={isCompared ? "-change" : "-own"}
  rowsShown={20}
>
  {#snippet row({ name, own, total, change })}
    <th scope="row"><a href={view.linkHere({ find: name, at: undefined })} title={name}>{name}</a></th>
    <td class="number">{percent(own)}</td>
    <td class={["number", { more: isCompared && change > 0, less: isCompared && change < 0 }]}>
      {isCompared ? changed(change) : percent(total)}
    </td>
  {/snippet}
</Table>
{#if !shown.length}<p class="quiet">No matching functions.</p>{/if}

<style>
  th {
    width: 99%;
    max-width: 0;
    overflow: hidden;
    text-overflow: ellipsis;
  }
  th a {
    color: var(--text);
  }
  .more {
    color: var(--bad);
  }
  .less {
    color: var(--accent);
  }
  p {
    padding: 12px 14px;
  }
</style>

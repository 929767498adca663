<!-- Table of request rate, errors and latency per caller, endpoint or instance. -->
<script lang="ts">
  import { amount, duration, percent } from "../format";
  import type { Row } from "../api/client";
  import { known, number, text } from "../api/services";
  import Table from "./Table.svelte";
  import type { Column } from "./table";

  interface Props {
    label: string;
    /** Must have the columns rate, requests, errors, waiting and delay. */
    rows: Row[];
    /** The name column. */
    by: string;
    /** Secondary column, shown next to the name. */
    beside?: string;
    link: (row: Row) => string;
    /** Shown when there are no rows. */
    nothing?: string;
  }
  let { label, rows, by, beside, link, nothing = "None in this time range" }: Props = $props();

  const errors = (row: Row) => number(row, "errors") / Math.max(number(row, "requests"), 1);
  const pendingColumn: Column<Row> = {
    key: "pending",
    name: "Pending",
    class: "number",
    title: "Peak number of requests waiting 10 s or more for a response",
    by: (row) => number(row, "waiting"),
  };
  const pending = (row: Row) => number(row, "waiting");
  const hasPending = $derived(rows.some((row) => pending(row) > 0));
  const columns: Column<Row>[] = $derived([
    { key: "name", name: "Name", by: (row) => text(row, by) },
    { key: "rate", name: "Requests/s", class: "number", by: (row) => number(row, "rate") },
    { key: "errors", name: "Errors", class: "number", by: errors },
    ...(hasPending ? [pendingColumn] : []),
    {
      key: "delay",
      name: "Mean",
      class: "number",
      title: "Mean latency",
      by: (row) => known(row, "delay"),
    },
  ]);
</script>

{#if rows.length}
  <Table
    {label}
    {columns}
    {rows}
    key={(row) => `${text(row, by)}\n${text(row, beside ?? "")}`}
    order="-rate"
    parameter="{by}-sort"
    rowsShown={8}
  >
    {#snippet row(row)}
      <th scope="row">
        <a href={link(row)} title={text(row, by)}>{text(row, by) || "(unknown)"}</a>
        {#if beside}<span class="quiet">{text(row, beside)}</span>{/if}
      </th>
      <td class="number">{amount(number(row, "rate"))}</td>
      <td class={["number", { warn: errors(row) >= 0.01 }]}>{errors(row) ? percent(errors(row)) : "0"}</td>
      {#if hasPending}<td class={["number", { warn: pending(row) > 0 }]}>{amount(pending(row))}</td>{/if}
      <td class="number">{duration(known(row, "delay"))}</td>
    {/snippet}
  </Table>
{:else}
  <p class="quiet">{nothing}</p>
{/if}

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
  p {
    padding: 4px 14px 14px;
  }
  th .quiet {
    margin-left: 6px;
  }
</style>

<!-- Panel with the request rate, errors and latency per caller, endpoint or instance. -->
<script lang="ts">
  import { query } from "../../shared/api/client";
  import { createResource } from "../../shared/api/resource.svelte";
  import { number, text, known, type Row } from "../../shared/api/rows";
  import type { Column } from "../../shared/controls/table";
  import Table from "../../shared/controls/Table.svelte";
  import { amount, duration, percent } from "../../shared/format";
  import Panel from "../../shared/page/Panel.svelte";
  import ResourceView from "../../shared/page/ResourceView.svelte";
  import { clock } from "../../shared/state/clock.svelte";
  import { view } from "../../shared/state/view.svelte";
  import { errorShare as errors, loadFigures } from "../service";
  import { stateOf } from "../services";

  interface Props {
    title: string;
    about: string;
    /** Must have the columns requests, first, failed, server_failed, waiting, p50, p95 and p99. */
    sql: string;
    /** Adds the columns that are derived from others. */
    extend?: (row: Row) => Row;
    /** The name column. */
    by: string;
    /** Secondary column, shown next to the name. */
    beside?: string;
    link: (row: Row) => string;
    /** Shown when there are no rows. */
    nothing?: string;
  }
  let { title, about, sql, extend, by, beside, link, nothing = "None in this time range" }: Props = $props();

  const figures = createResource((signal) =>
    loadFigures((it) => query(it, signal), sql, view.time, clock.settled(view.time)),
  );
  const rows = $derived((figures.data?.rows ?? []).map((row) => ({ ...row, ...extend?.(row) })));

  const TONES: Record<string, string> = { failing: "bad", errors: "warn" };
  const tone = (row: Row) =>
    TONES[stateOf(errors(row), number(row, "server_failed") / Math.max(number(row, "requests"), 1))];
  const PERCENTILES = { p50: "number roomy", p95: "number", p99: "number roomy" };
  const pendingColumn: Column<Row> = {
    key: "pending",
    name: "Pending",
    class: "number roomy",
    title: "Requests waiting 10 s or more for a response: the peak, or over more than 6 hours the average",
    by: (row) => number(row, "waiting"),
  };
  const pending = (row: Row) => number(row, "waiting");
  const hasPending = $derived(rows.some((row) => pending(row) > 0));
  const columns: Column<Row>[] = $derived([
    { key: "name", name: "Name", by: (row) => text(row, by) },
    { key: "rate", name: "Req/s", class: "number", by: (row) => number(row, "rate") },
    {
      key: "errors",
      name: "Errors",
      class: "number",
      title: "Client errors, server errors and timeouts",
      by: errors,
    },
    ...(hasPending ? [pendingColumn] : []),
    ...Object.entries(PERCENTILES).map(([key, kind]) => ({
      key,
      name: key,
      class: kind,
      by: (row: Row) => known(row, key),
    })),
  ]);
</script>

<Panel {title} {about} {sql}>
  <ResourceView of={figures}>
    {#if rows.length}
      <Table
        label={title}
        {columns}
        {rows}
        key={(row) => `${text(row, by)}\n${text(row, beside ?? "")}\n${link(row)}`}
        order="-rate"
        parameter="{by}-sort"
        rowsShown={20}
      >
        {#snippet row(row)}
          <th scope="row">
            <a href={link(row)} title={text(row, by)}>{text(row, by) || "(unknown)"}</a>
            {#if beside}<span class="quiet">{text(row, beside)}</span>{/if}
          </th>
          <td class="number">{amount(number(row, "rate"))}</td>
          <td class={["number", tone(row)]}>{errors(row) ? percent(errors(row)) : "0"}</td>
          {#if hasPending}<td class={["number roomy", { warn: pending(row) > 0 }]}>
              {amount(pending(row))}
            </td>{/if}
          {#each Object.entries(PERCENTILES) as [key, kind] (key)}
            <td class={[kind, { warn: number(row, key) >= 1e6 }]}>{duration(known(row, key) || null)}</td>
          {/each}
        {/snippet}
      </Table>
    {:else}
      <p class="quiet">{nothing}</p>
    {/if}
  </ResourceView>
</Panel>

<style>
  th {
    width: 99%;
    max-width: 0;
    overflow: hidden;
    text-overflow: ellipsis;
  }
  p {
    padding: 4px 14px 14px;
  }
  th .quiet {
    margin-left: 6px;
  }
</style>

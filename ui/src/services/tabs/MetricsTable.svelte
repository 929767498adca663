<!-- Panel with the request rate, errors and latency per caller, endpoint or instance. -->
<script lang="ts">
  import { createResource } from "../../shared/api/resource.svelte";
  import type { Column } from "../../shared/controls/table";
  import Table from "../../shared/controls/Table.svelte";
  import { amount, duration, percent } from "../../shared/format";
  import Panel from "../../shared/page/Panel.svelte";
  import ResourceView from "../../shared/page/ResourceView.svelte";
  import { view } from "../../shared/state/view.svelte";
  import { loadDetails, type DetailKind, type Naming } from "../service";
  import { errorShare, stateOf } from "../services";

  interface Props {
    title: string;
    about: string;
    service: string;
    by: DetailKind;
    naming: (tags: Record<string, string>) => Naming;
    link: (row: Naming) => string;
    /** Shown when there are no rows. */
    nothing?: string;
  }
  let { title, about, service, by, naming, link, nothing = "None in this time range" }: Props = $props();

  const details = createResource((signal) => loadDetails(service, view.time, view.filter, signal, { by }));
  const rows = $derived((details.data?.rows ?? []).map((row) => ({ ...row, ...naming(row.tags) })));
  type Row = (typeof rows)[number];

  const TONES: Record<string, string> = { failing: "bad", errors: "warn" };
  const PERCENTILES = [
    ["p50", "number roomy"],
    ["p95", "number"],
    ["p99", "number roomy"],
  ] as const;
  const pendingColumn: Column<Row> = {
    key: "pending",
    name: "Pending",
    class: "number roomy",
    title: "Requests waiting 10 s or more for a response: the peak, or over more than 6 hours the average",
    by: (row) => row.pending,
  };
  const hasPending = $derived(rows.some((row) => row.pending > 0));
  const columns: Column<Row>[] = $derived([
    { key: "name", name: "Name", by: (row) => row.name },
    { key: "rate", name: "Req/s", class: "number", by: (row) => row.figures.rate },
    {
      key: "errors",
      name: "Errors",
      class: "number",
      title: "Client errors, server errors and timeouts",
      by: (row) => errorShare(row.figures),
    },
    ...(hasPending ? [pendingColumn] : []),
    ...PERCENTILES.map(([key, kind]) => ({
      key,
      name: key,
      class: kind,
      by: (row: Row) => row.figures[`${key}_us`] ?? null,
    })),
  ]);
</script>

<Panel {title} {about} sql={details.data?.sql}>
  <ResourceView of={details}>
    {#if rows.length}
      <Table
        label={title}
        {columns}
        {rows}
        key={(row) => JSON.stringify(row.tags)}
        order="-rate"
        parameter="{by}-sort"
        rowsShown={20}
      >
        {#snippet row(row)}
          {const { name, beside, figures, pending } = $derived(row)}
          <th scope="row">
            <a href={link(row)} title={name}>{name || "(unknown)"}</a>
            {#if beside}<span class="quiet">{beside}</span>{/if}
          </th>
          <td class="number">{amount(figures.rate)}</td>
          <td class={["number", TONES[stateOf(figures)]]}>
            {errorShare(figures) ? percent(errorShare(figures)) : "0"}
          </td>
          {#if hasPending}<td class={["number roomy", { warn: pending > 0 }]}>{amount(pending)}</td>{/if}
          {#each PERCENTILES as [key, kind] (key)}
            {const micros = $derived(figures[`${key}_us`] ?? 0)}
            <td class={[kind, { warn: micros >= 1e6 }]}>{duration(micros || null)}</td>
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

<!-- Query result table. Service names and IDs link to their pages. -->
<script lang="ts">
  import type { Value } from "../../shared/api/rows";
  import { unitOfColumn } from "../../shared/charts/units";
  import Table from "../../shared/controls/Table.svelte";
  import { dateTime, DASH, inUnit } from "../../shared/format";
  import { preferences } from "../../shared/state/preferences.svelte";
  import { serviceLink, view } from "../../shared/state/view.svelte";
  import type { Column, Result } from "./result";

  let { result, sql }: { result: Result; sql: string } = $props();

  const percentUnit = $derived(unitOfColumn("%", sql));

  interface Line {
    cells: Value[];
    at: number;
  }
  const rows: Line[] = $derived(result.rows.map((cells, at) => ({ cells, at })));

  /** Link target of a value, inferred from the column name. */
  function link({ name }: Column, value: string): string | undefined {
    if (!value) return undefined;
    if (/^auto_service(_[01])?$/.test(name)) return serviceLink(value);
    if (name === "app_service") return view.link(`/profiles/${encodeURIComponent(value)}`);
    return name === "_id" || name === "trace_id"
      ? view.link(`/trace/${encodeURIComponent(value)}`)
      : undefined;
  }

  function shown({ kind, unit }: Column, value: Value): string {
    if (value === null) return DASH;
    if (kind === "time" || unit === "unix_s") return dateTime(Number(value), preferences.zone);
    if (unit === "unix_us") {
      const micros = Number(value);
      const rest = `${Math.floor((micros % 1e6) / 1e3)}`.padStart(3, "0");
      return `${dateTime(Math.floor(micros / 1e6), preferences.zone)}.${rest}`;
    }
    if (kind !== "metric" || typeof value !== "number") return `${value}`;
    if (unit !== "%" || percentUnit === "percentunit") return inUnit(value, unit);
    // If a statement has both ratios and percentages, the scale of a column is unknown.
    return percentUnit === "percent" ? inUnit(value / 100, unit) : inUnit(value, "");
  }
</script>

<Table
  label="Result"
  {rows}
  key={({ at }) => at}
  columns={result.columns.map((column, at) => ({
    key: `${at}`,
    name: column.name,
    class: column.kind === "metric" ? "number" : undefined,
    by: ({ cells }: Line) => cells[at],
  }))}
>
  {#snippet row({ cells })}
    {#each result.columns as column, at (at)}
      {@render cell(column, cells[at] ?? null)}
    {/each}
  {/snippet}
</Table>

{#snippet cell(column: Column, value: Value)}
  <td
    class={column.kind === "metric" ? "number" : column.name === "_id" ? "id" : "text"}
    title={`${value ?? ""}` === shown(column, value) && `${value}`.length < 30 ? undefined : `${value ?? ""}`}
  >
    {#if link(column, `${value ?? ""}`)}
      <a href={link(column, `${value}`)}>{value}</a>
    {:else}
      {shown(column, value)}
    {/if}
  </td>
{/snippet}

<style>
  .id {
    max-width: 180px;
    overflow: hidden;
    text-overflow: ellipsis;
  }
  .text {
    max-width: 420px;
    overflow: hidden;
    text-overflow: ellipsis;
  }
</style>

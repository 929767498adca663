<!-- Counts, errors and latencies of the rows, grouped by any fields. -->
<script lang="ts">
  import { query } from "../../shared/api/client";
  import { createResource } from "../../shared/api/resource.svelte";
  import { known, text, type Row } from "../../shared/api/rows";
  import Table from "../../shared/controls/Table.svelte";
  import { term } from "../../shared/filter/filter";
  import Empty from "../../shared/page/Empty.svelte";
  import ResourceView from "../../shared/page/ResourceView.svelte";
  import FieldList from "../FieldList.svelte";
  import { narrowed } from "../links";
  import { titleOf, type Signal } from "../signals";
  import { GROUPS_MAX, measuresOf } from "./groups";

  let { signal, tags, sql }: { signal: Signal; tags: string[]; sql: string } = $props();

  const found = createResource(async (abort) => ({ tags, sql, ...(await query(sql, abort)) }));
  const measures = $derived(measuresOf(signal));
  const valueOf = (row: Row, at: number) => text(row, `field_${at}`);
</script>

<div class="by">
  <span class="quiet">Group by</span>
  <FieldList {signal} {tags} label="Add a field" parameter="group" />
</div>
<ResourceView of={found} isOutdated={found.data?.sql !== sql}>
  {#snippet children({ tags, rows })}
    {#if rows.length}
      <Table
        label="Groups"
        rows={rows.slice(0, GROUPS_MAX)}
        key={(row) => JSON.stringify(tags.map((_, at) => valueOf(row, at)))}
        order="-found"
        parameter="rank"
        columns={[
          ...tags.map((tag) => ({ key: `field ${tag}`, name: titleOf(tag) })),
          ...measures.map(({ key, name }, at) => ({
            key,
            name,
            class: at < 2 ? "number" : "number roomy",
            by: (row: Row) => known(row, key),
          })),
        ]}
      >
        {#snippet row(row)}
          {const terms = $derived(tags.map((tag, at) => term(tag, valueOf(row, at))))}
          {#each tags as tag, at (tag)}
            <td class="value" title={valueOf(row, at)}>
              <a href={narrowed(terms, { view: undefined })}>{valueOf(row, at) || "(none)"}</a>
            </td>
          {/each}
          {#each measures as { key, format }, at (key)}
            <td class={["number", { roomy: at >= 2, bad: key === "failed" && row[key] }]}>
              {format(known(row, key))}
            </td>
          {/each}
        {/snippet}
      </Table>
      {#if rows.length > GROUPS_MAX}
        <p class="quiet">Only the first {GROUPS_MAX} groups in this order are listed.</p>
      {/if}
    {:else}
      <Empty title="No {signal.name} in this time range" />
    {/if}
  {/snippet}
</ResourceView>

<style>
  .by {
    display: flex;
    align-items: baseline;
    gap: 10px;
    white-space: nowrap;
  }
  .by,
  p {
    padding: 0 14px 8px;
    font-size: 13px;
  }
  .value {
    overflow: hidden;
    max-width: min(48ch, 30vw);
    text-overflow: ellipsis;
  }
</style>

<!-- Counts, errors and latencies of the rows, grouped by any fields. -->
<script lang="ts">
  import { createResource } from "../../shared/api/resource.svelte";
  import type { Schema } from "../../shared/api/types";
  import Table from "../../shared/controls/Table.svelte";
  import { term } from "../../shared/filter/filter";
  import Empty from "../../shared/page/Empty.svelte";
  import ResourceView from "../../shared/page/ResourceView.svelte";
  import { view } from "../../shared/state/view.svelte";
  import FieldList from "../FieldList.svelte";
  import { narrowed } from "../links";
  import { titleOf, type Selection } from "../signals";
  import { loadGroups, measuresOf } from "./groups";

  let {
    selection,
    tags,
    sql = $bindable(),
  }: { selection: Selection; tags: string[]; sql?: string } = $props();

  const { signal } = $derived(selection);
  const rank = $derived(view.get("rank"));
  const key = $derived(JSON.stringify([selection, tags, rank]));
  const found = createResource(async (abort) => ({
    fields: tags,
    key,
    ...(await loadGroups(selection, tags, rank, abort)),
  }));
  $effect(() => {
    sql = found.data?.sql;
  });
  const measures = $derived(measuresOf(signal));
</script>

<div class="by">
  <span class="quiet">Group by</span>
  <FieldList {signal} {tags} label="Add a field" parameter="group" />
</div>
<ResourceView of={found} isOutdated={found.data?.key !== key}>
  {#snippet children({ fields, tags, groups: rows, has_more })}
    {#if rows.length}
      <Table
        label="Groups"
        {rows}
        key={(row) => JSON.stringify(row.values)}
        order="-found"
        parameter="rank"
        columns={[
          ...fields.map((tag) => ({ key: `field ${tag}`, name: titleOf(tag) })),
          ...measures.map(({ key, field, name }, at) => ({
            key,
            name,
            class: at < 2 ? "number" : "number roomy",
            by: (row: Schema["RowGroup"]) => row[field] ?? null,
          })),
        ]}
      >
        {#snippet row(row)}
          {const terms = $derived(tags.map((tag, at) => term(tag, row.values[at]!)))}
          {#each fields as tag, at (tag)}
            <td class="value" title={row.values[at]}>
              <a href={narrowed(terms, { view: undefined })} data-count={row.count}>
                {row.values[at] || "(none)"}
              </a>
            </td>
          {/each}
          {#each measures as { key, field, format }, at (key)}
            <td class={["number", { roomy: at >= 2, bad: key === "failed" && row.errors }]}>
              {format(row[field])}
            </td>
          {/each}
        {/snippet}
      </Table>
      {#if has_more}
        <p class="quiet">Only the first {rows.length} groups in this order are listed.</p>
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

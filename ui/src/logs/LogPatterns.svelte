<!-- Log records grouped by their text, without the parts that vary. -->
<script lang="ts">
  import { query } from "../shared/api/client";
  import { createResource } from "../shared/api/resource.svelte";
  import { number, text } from "../shared/api/rows";
  import Table from "../shared/controls/Table.svelte";
  import { term, withTerm } from "../shared/filter/filter";
  import Value from "../shared/filter/Value.svelte";
  import { amount, clockTime } from "../shared/format";
  import Empty from "../shared/page/Empty.svelte";
  import ResourceView from "../shared/page/ResourceView.svelte";
  import { preferences } from "../shared/state/preferences.svelte";
  import { view } from "../shared/state/view.svelte";
  import { levelName, patternsStatement, toneOf, WILDCARD, type Selection } from "./logs";

  let { selection }: { selection: Selection } = $props();

  // Not live: it reads the text of every record in the range.
  const found = createResource((signal) => query(patternsStatement(selection), signal), { live: false });
  const lines = (pattern: string, service: string) =>
    view.linkHere({ view: undefined, pattern, filter: withTerm(view.filter, term("service", service)) });
</script>

<ResourceView of={found}>
  {#snippet children({ rows })}
    {#if rows.length}
      <Table
        label="Patterns"
        {rows}
        key={(row) => `${row.auto_service}\n${row.pattern}`}
        order="-found"
        columns={[
          { key: "found", name: "Lines", class: "number", by: (row) => number(row, "found") },
          { key: "level", name: "Level", class: "roomy", by: (row) => -number(row, "worst") },
          { key: "service", name: "Service", class: "roomy", by: (row) => row.auto_service },
          { key: "pattern", name: "Pattern", by: (row) => row.pattern },
          {
            key: "first",
            name: "First seen",
            class: "number roomy",
            title: "In this time range",
            by: (row) => number(row, "first"),
          },
        ]}
      >
        {#snippet row(row)}
          {const level = $derived(levelName(number(row, "worst")))}
          <td class="number">{amount(number(row, "found"))}</td>
          <td class={["roomy", toneOf(level)]}>
            {#if level !== "unknown"}<Value tag="level" value={level} />{/if}
          </td>
          <td class="roomy"><Value tag="service" value={text(row, "auto_service")} /></td>
          <td class="pattern code" title={text(row, "pattern")}>
            <a href={lines(text(row, "pattern"), text(row, "auto_service"))}>
              {#each (text(row, "pattern") || "(empty)").split(WILDCARD) as part, at (at)}{#if at}<mark>
                    *
                  </mark>{/if}{part}{/each}
            </a>
          </td>
          <td class="number roomy quiet">{clockTime(number(row, "first"), preferences.zone)}</td>
        {/snippet}
      </Table>
    {:else}
      <Empty title="No logs in this time range" />
    {/if}
  {/snippet}
</ResourceView>

<style>
  .pattern {
    overflow: hidden;
    width: 99%;
    max-width: 0;
    text-overflow: ellipsis;
  }
  mark {
    padding: 0 3px;
    border-radius: 3px;
    background: var(--accent-ground);
    color: var(--accent);
  }
</style>

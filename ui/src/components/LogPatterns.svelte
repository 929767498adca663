<!-- Log records grouped by their text, without the parts that vary. -->
<script lang="ts">
  import { amount, clockTime } from "../format";
  import { query } from "../api/client";
  import { levelName, patternsStatement, toneOf, WILDCARD, type Selection } from "../api/logs";
  import { createResource } from "../api/resource.svelte";
  import { term, withTerm } from "../api/filter";
  import { number, text } from "../api/services";
  import { preferences } from "../state/preferences.svelte";
  import { view } from "../state/view.svelte";
  import Empty from "./Empty.svelte";
  import ResourceView from "./ResourceView.svelte";
  import Table from "./Table.svelte";
  import Value from "./Value.svelte";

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

<!-- Log records grouped by their text, without the parts that vary. -->
<script lang="ts">
  import { explore } from "../../shared/api/page";
  import { createResource } from "../../shared/api/resource.svelte";
  import type { Schema } from "../../shared/api/types";
  import Table from "../../shared/controls/Table.svelte";
  import { LEVELS, term, withTerm } from "../../shared/filter/filter";
  import Value from "../../shared/filter/Value.svelte";
  import { amount, pastTime } from "../../shared/format";
  import Empty from "../../shared/page/Empty.svelte";
  import ResourceView from "../../shared/page/ResourceView.svelte";
  import { preferences } from "../../shared/state/preferences.svelte";
  import { view } from "../../shared/state/view.svelte";
  import { selectionRequest } from "../request";
  import type { Selection } from "../signals";
  import { toneOf, WILDCARD } from "./logs";

  let { selection }: { selection: Selection } = $props();

  // Not live: it reads the text of every record in the range.
  const found = createResource((signal) => explore("patterns", selectionRequest(selection), signal), {
    live: false,
  });
  const lines = ({ pattern, service, level }: Schema["LogPattern"]) =>
    view.linkHere({
      view: undefined,
      pattern,
      filter: withTerm(withTerm(view.filter, term("service", service)), term("level", level)),
    });
</script>

<ResourceView of={found}>
  {#snippet children({ patterns: rows })}
    {#if rows.length}
      <Table
        label="Patterns"
        {rows}
        key={(row) => `${row.service}\n${row.level}\n${row.pattern}`}
        order="-found"
        parameter="rank"
        columns={[
          { key: "found", name: "Lines", class: "number", by: (row) => row.count },
          { key: "level", name: "Level", class: "roomy", by: (row) => -LEVELS.indexOf(row.level) },
          { key: "service", name: "Service", class: "roomy", by: (row) => row.service },
          { key: "pattern", name: "Pattern", by: (row) => row.pattern },
          {
            key: "first",
            name: "First seen",
            class: "number roomy",
            title: "In this time range",
            by: (row) => row.first_seen,
          },
        ]}
      >
        {#snippet row(row)}
          {const level = $derived(row.level)}
          <td class="number">{amount(row.count)}</td>
          <td class={["roomy", toneOf(level)]}>
            {#if level !== "unknown"}<Value tag="level" value={level} />{/if}
          </td>
          <td class="roomy"><Value tag="service" value={row.service} /></td>
          <td class="pattern code" title={row.pattern}>
            <a href={lines(row)} data-count={row.count}>
              {#each (row.pattern || "(empty)").split(WILDCARD) as part, at (at)}{#if at}<mark>
                    *
                  </mark>{/if}{part}{/each}
            </a>
          </td>
          <td class="number roomy quiet">{pastTime(row.first_seen, preferences.zone)}</td>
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

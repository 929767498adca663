<!-- Shows the values that are overrepresented in the selected requests. -->
<script lang="ts">
  import { query } from "../shared/api/client";
  import { createResource } from "../shared/api/resource.svelte";
  import { term, withTerm } from "../shared/filter/filter";
  import { percent } from "../shared/format";
  import ResourceView from "../shared/page/ResourceView.svelte";
  import { view } from "../shared/state/view.svelte";
  import { differences, dimensions, dimensionStatement, type Box } from "./requests";

  let { box }: { box: Box } = $props();

  // Not live: each dimension costs a query, and the list should not change while being read.
  const found = createResource(
    async (signal) => {
      const compared = dimensions(box);
      const statements = compared.map((dimension) =>
        dimensionStatement(dimension, view.time, view.filter, box),
      );
      const answers = await Promise.all(statements.map((sql) => query(sql, signal)));
      return differences(
        compared,
        answers.map(({ rows }) => rows),
      );
    },
    { live: false },
  );
  const narrowed = (tag: string, value: string) =>
    view.linkHere({ filter: withTerm(view.filter, term(tag, value)) });
</script>

<ResourceView of={found}>
  {#snippet children(all)}
    {#if all.length}
      <p class="legend quiet"><span>Value</span><span>Selected</span><span>Others</span></p>
      <ul>
        {#each all as { dimension, value, selected, rest } (dimension.tag + value)}
          <li>
            <a href={narrowed(dimension.tag, value)} title="Filter by this value">
              <span class="value"><small>{dimension.name}</small> {value}</span>
              <span class="share">{percent(selected)}</span>
              <span class="share quiet">{percent(rest)}</span>
              <span class="bars" aria-hidden="true">
                <i style:width="{selected * 100}%"></i>
                <i class="rest" style:width="{rest * 100}%"></i>
              </span>
            </a>
          </li>
        {/each}
      </ul>
    {:else}
      <p class="none quiet">No significant differences from the other requests.</p>
    {/if}
  {/snippet}
</ResourceView>

<style>
  ul {
    margin: 0;
    padding: 0 6px 8px;
    list-style: none;
  }
  .legend {
    display: grid;
    grid-template-columns: 1fr 56px 56px;
    gap: 8px;
    padding: 0 14px;
    font-size: 12px;
  }
  .legend span + span {
    text-align: right;
  }
  a {
    display: grid;
    grid-template-columns: 1fr 56px 56px;
    gap: 1px 8px;
    padding: 4px 8px;
    border-radius: 5px;
    color: var(--text);
  }
  a:hover {
    background: var(--raised);
    text-decoration: none;
  }
  .value {
    overflow: hidden;
    text-overflow: ellipsis;
    white-space: nowrap;
  }
  small {
    color: var(--quiet);
  }
  .share {
    text-align: right;
  }
  .bars {
    grid-column: 1 / -1;
    display: grid;
    gap: 1px;
  }
  i {
    height: 3px;
    border-radius: 2px;
    background: var(--series-2);
  }
  .rest {
    background: var(--line-strong);
  }
  .none {
    padding: 8px 14px 16px;
  }
</style>

<!-- Shows the values that are more common in the selection than in the other rows. -->
<script lang="ts">
  import { explore } from "../../shared/api/page";
  import { createResource } from "../../shared/api/resource.svelte";
  import { percent } from "../../shared/format";
  import ResourceView from "../../shared/page/ResourceView.svelte";
  import { narrowed } from "../links";
  import { selectionRequest } from "../request";
  import type { Selection } from "../signals";

  let { selection }: { selection: Selection } = $props();

  const SHOWN_MAX = 50;
  const SAMPLE_ROWS = 1_000;

  // Not live: it reads the whole range, and should not change while being read.
  const found = createResource((signal) => explore("comparison", selectionRequest(selection), signal), {
    live: false,
  });
  const size = (rows: number) =>
    rows < SAMPLE_ROWS ? `all ${rows}` : `a sample of ${rows.toLocaleString("en")}`;
</script>

<ResourceView of={found}>
  {#snippet children({ differences, fields, selected, rest, is_comparable })}
    {#if !is_comparable}
      <p class="none">Too few rows to compare.</p>
    {:else if differences.length}
      <p class="legend quiet"><span>Value</span><span>Selected</span><span>Others</span></p>
      <ul aria-label="Differences">
        {#each differences.slice(0, SHOWN_MAX) as { field: tag, value, term, selected, rest }, at (at)}
          <li>
            <a href={term ? narrowed([term]) : undefined} title="{tag} {value}">
              <span class="value"><small>{tag}</small> <span>{value}</span></span>
              <span class="share">{percent(selected)}</span>
              <span class="share quiet">{percent(rest)}</span>
              <span class="bars" aria-hidden="true">
                <i style:width="{selected * 100}%"></i>
                <i class="rest" style:width="{rest * 100}%"></i>
              </span>
            </a>
          </li>
        {/each}
        {#if differences.length > SHOWN_MAX}<li class="none quiet">
            and {differences.length - SHOWN_MAX} weaker ones
          </li>{/if}
      </ul>
    {:else}
      <p class="none">No value is significantly more common in the selection.</p>
    {/if}
    <p class="basis quiet">{fields} fields of {size(selected)} selected and {size(rest)} other rows</p>
  {/snippet}
</ResourceView>

<style>
  ul {
    overflow-y: auto;
    max-height: 168px;
    margin: 0;
    padding: 0 6px;
    font-size: 13px;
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
    display: flex;
    align-items: baseline;
    gap: 5px;
    min-width: 0;
  }
  .value span {
    flex: 0 0 auto;
    max-width: 70%;
  }
  .value > * {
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
  .basis {
    padding: 6px 14px 8px;
    font-size: 12px;
  }
  .none {
    padding: 8px 14px 16px;
  }
</style>

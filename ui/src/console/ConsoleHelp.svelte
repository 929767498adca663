<!-- Console sidebar: examples, query history and tables. -->
<script lang="ts">
  import { createResource } from "../shared/api/resource.svelte";
  import ResourceView from "../shared/page/ResourceView.svelte";
  import { view } from "../shared/state/view.svelte";
  import { tables } from "../shared/api/catalog";
  import { EXAMPLES } from "./examples";
  import { statements } from "./history.svelte";

  let { showExamples }: { showExamples: boolean } = $props();

  const listed = createResource(() => tables(), { live: false });
  const link = (sql: string) => view.linkHere({ sql, metric: undefined, sort: undefined });
  let all = $state(false);
</script>

<aside aria-label="Queries and tables">
  {#if showExamples}
    <h2>Examples</h2>
    <ul>
      {#each EXAMPLES as { name, sql } (name)}<li><a href={link(sql)}>{name}</a></li>{/each}
    </ul>
  {/if}
  {#if statements.all.length}
    <h2>History <button class="plain" onclick={() => statements.clear()}>Clear</button></h2>
    <ul>
      {#each statements.all.slice(0, all ? undefined : 6) as sql (sql)}
        <li><a class="code" href={link(sql)} title={sql}>{sql}</a></li>
      {/each}
    </ul>
    {#if statements.all.length > 6 && !all}
      <button class="plain" onclick={() => (all = true)}>Show all {statements.all.length}</button>
    {/if}
  {/if}
  <h2>Tables</h2>
  <ResourceView of={listed}>
    {#snippet children(tables)}
      <dl>
        {#each tables as { name, about } (name)}
          <dt>
            <span class="code">{name}</span>
            <a href={link(`SHOW TAGS FROM ${name}`)} aria-label="Tags of {name}">tags</a>
            <a href={link(`SHOW METRICS FROM ${name}`)} aria-label="Metrics of {name}">metrics</a>
          </dt>
          <dd>{about}</dd>
        {/each}
      </dl>
    {/snippet}
  </ResourceView>
</aside>

<style>
  aside {
    min-width: 0;
    font-size: 13px;
  }
  h2 {
    display: flex;
    justify-content: space-between;
    margin: 0 0 6px;
    font-size: 13px;
  }
  h2 button {
    font-size: 12px;
    font-weight: 400;
  }
  h2:not(:first-child) {
    margin-top: 20px;
  }
  ul,
  dl {
    margin: 0;
    padding: 0;
    list-style: none;
  }
  li {
    padding: 3px 0;
  }
  li .code {
    display: block;
    overflow: hidden;
    text-overflow: ellipsis;
    white-space: nowrap;
  }
  dt {
    display: flex;
    gap: 10px;
    align-items: baseline;
  }
  dt span {
    flex: 1;
  }
  dd {
    margin: 0 0 8px;
    color: var(--quiet);
    font-size: 12.5px;
  }
</style>

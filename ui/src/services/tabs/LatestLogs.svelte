<!-- The latest log lines that match a filter. -->
<script lang="ts">
  import { loadPage } from "../../explorer/list/list";
  import RowList from "../../explorer/list/RowList.svelte";
  import { LOGS } from "../../explorer/signals";
  import { createResource } from "../../shared/api/resource.svelte";
  import Panel from "../../shared/page/Panel.svelte";
  import ResourceView from "../../shared/page/ResourceView.svelte";
  import { view } from "../../shared/state/view.svelte";
  import { LOG_LINES } from "../service";

  let { filter }: { filter: string } = $props();

  const listing = $derived({ signal: LOGS, time: view.time, filter, columns: LOGS.columns });
  const latest = createResource((signal) => loadPage(listing, signal, LOG_LINES));
</script>

<Panel title="Logs" about="the latest lines" sql={latest.data?.sql}>
  <ResourceView of={latest}>
    {#snippet children({ entries, sql })}
      {#if entries.length}
        {#key sql}<RowList signal={LOGS} {entries} columns={LOGS.columns} {filter} />{/key}
      {:else}
        <p class="quiet">None in this time range</p>
      {/if}
    {/snippet}
  </ResourceView>
</Panel>

<style>
  p {
    padding: 4px 14px 14px;
  }
</style>

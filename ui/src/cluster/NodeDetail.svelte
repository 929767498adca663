<!-- A node's recent log output and its configuration. -->
<script lang="ts">
  import { get } from "../shared/api/client";
  import { createResource } from "../shared/api/resource.svelte";
  import type { ResponseOf } from "../shared/api/types";
  import Empty from "../shared/page/Empty.svelte";
  import Panel from "../shared/page/Panel.svelte";
  import ResourceView from "../shared/page/ResourceView.svelte";
  import { view } from "../shared/state/view.svelte";

  let { name }: { name: string } = $props();

  const filter = $derived(`node=${encodeURIComponent(name)}`);
  const log = createResource(
    async (signal) => (await get<ResponseOf<"logs">>(`/v1/logs?limit=200&${filter}`, signal)).nodes[0],
  );
  const settings = createResource(
    async (signal) => (await get<ResponseOf<"settings">>(`/v1/settings?${filter}`, signal)).nodes[0],
    { live: false },
  );
</script>

{#snippet silent(reason?: string | null)}
  <Empty title="{name} did not respond"><p>{reason}</p></Empty>
{/snippet}

<p class="back"><a href={view.link("/cluster")}>All nodes</a></p>
<div class="parts">
  <Panel title="Logs for {name}" about="newest first">
    <ResourceView of={log}>
      {#snippet children(node)}
        {#if node?.response}<pre>{node.response.lines.toReversed().join("\n")}</pre>
        {:else}{@render silent(node?.error)}{/if}
      {/snippet}
    </ResourceView>
  </Panel>
  <Panel title="Configuration" about="secrets omitted">
    <ResourceView of={settings}>
      {#snippet children(node)}
        {#if node?.response}<pre>{node.response.configuration}</pre>
        {:else}{@render silent(node?.error)}{/if}
      {/snippet}
    </ResourceView>
  </Panel>
</div>

<style>
  .back {
    margin-bottom: 12px;
  }
  .parts {
    display: grid;
    grid-template-columns: minmax(0, 2fr) minmax(0, 1fr);
    align-items: start;
    gap: 12px;
  }
  pre {
    max-height: 75vh;
    margin: 0;
    padding: 4px 14px 14px;
    overflow: auto;
    white-space: pre-wrap;
    overflow-wrap: anywhere;
  }
  @media (max-width: 900px) {
    .parts {
      grid-template-columns: minmax(0, 1fr);
    }
  }
</style>

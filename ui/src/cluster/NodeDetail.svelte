<!-- A node's recent log output and its configuration. -->
<script lang="ts">
  import { get } from "../shared/api/client";
  import { createResource } from "../shared/api/resource.svelte";
  import Empty from "../shared/page/Empty.svelte";
  import Panel from "../shared/page/Panel.svelte";
  import ResourceView from "../shared/page/ResourceView.svelte";
  import { view } from "../shared/state/view.svelte";

  let { name }: { name: string } = $props();

  interface ApiResponse<T> {
    nodes: { response?: T; error?: string }[];
  }
  const request = <T,>(path: string, signal: AbortSignal) =>
    get<ApiResponse<T>>(`${path}node=${encodeURIComponent(name)}`, signal).then(({ nodes }) => nodes[0]);

  const log = createResource((signal) => request<{ lines: string[] }>("/v1/logs?limit=200&", signal));
  const settings = createResource((signal) => request<{ configuration: string }>("/v1/settings?", signal), {
    live: false,
  });
</script>

{#snippet silent(reason?: string)}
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

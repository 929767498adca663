<!-- TCP statistics of the connections to a service. -->
<script lang="ts">
  import { createResource } from "../../shared/api/resource.svelte";
  import Panel from "../../shared/page/Panel.svelte";
  import ResourceView from "../../shared/page/ResourceView.svelte";
  import { view } from "../../shared/state/view.svelte";
  import { loadNetwork, networkStats } from "../service";

  let { service }: { service: string } = $props();

  const network = createResource((signal) => loadNetwork(service, view.time, "", signal));
</script>

<Panel title="Network" about="TCP connections to this service" sql={network.data?.sql}>
  <ResourceView of={network}>
    {#snippet children(loaded)}
      <dl>
        {#each networkStats(loaded) as { name, value, title, isBad } (name)}
          <div {title}>
            <dt>{name}</dt>
            <dd class={{ bad: isBad }}>{value}</dd>
          </div>
        {/each}
      </dl>
    {/snippet}
  </ResourceView>
</Panel>

<style>
  dl {
    display: flex;
    flex-wrap: wrap;
    gap: 10px 36px;
    margin: 0;
    padding: 4px 14px 14px;
  }
  dt {
    color: var(--quiet);
    font-size: 12.5px;
  }
  dd {
    margin: 0;
    font-size: 17px;
    font-weight: 550;
  }
</style>

<!-- Incidents page: those in the time range, or one of them. -->
<script lang="ts">
  import { createResource } from "../shared/api/resource.svelte";
  import Empty from "../shared/page/Empty.svelte";
  import Heading from "../shared/page/Heading.svelte";
  import Panel from "../shared/page/Panel.svelte";
  import ResourceView from "../shared/page/ResourceView.svelte";
  import { clock } from "../shared/state/clock.svelte";
  import { view } from "../shared/state/view.svelte";
  import IncidentDetail from "./IncidentDetail.svelte";
  import IncidentList from "./IncidentList.svelte";
  import { incidents } from "./incidents";
  import Unchecked from "./Unchecked.svelte";

  const service = $derived(view.get("service"));
  const found = createResource(async (signal) =>
    view.subject ? undefined : incidents(clock.range(view.time), signal, service),
  );
  const longer = (last: string) => view.linkHere({ last, from: undefined, to: undefined });
</script>

{#if view.subject}
  {#key view.subject}<IncidentDetail id={view.subject} />{/key}
{:else}
  <Heading title={service ? `Incidents of ${service}` : "Incidents"}>
    <nav aria-label="Other incidents">
      {#if service}<a href={view.linkHere({ service: undefined })}>All services</a>{/if}
      <a href={longer("1d")}>Last day</a>
      <a href={longer("30d")}>Last 30 days</a>
    </nav>
  </Heading>
  <ResourceView of={found}>
    {#snippet children(data)}
      {#if data}
        <Panel>
          {#if data.incidents.length}
            <IncidentList incidents={data.incidents} />
          {:else}
            <Empty title="No incidents in this time range">
              <p>One is opened when a service fails, slows down or is about to run out of something.</p>
            </Empty>
          {/if}
        </Panel>
        <Unchecked periods={data.unchecked} />
      {/if}
    {/snippet}
  </ResourceView>
{/if}

<style>
  nav {
    display: flex;
    gap: 14px;
  }
</style>

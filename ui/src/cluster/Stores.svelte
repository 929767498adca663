<!-- The store's servers, with their state, lag, disk and repair progress. Hidden for an embedded store. -->
<script lang="ts">
  import { createResource } from "../shared/api/resource.svelte";
  import Health from "../shared/controls/Health.svelte";
  import type { Column } from "../shared/controls/table";
  import Table from "../shared/controls/Table.svelte";
  import { DASH, bytes, longDuration, percent } from "../shared/format";
  import Panel from "../shared/page/Panel.svelte";
  import ResourceView from "../shared/page/ResourceView.svelte";
  import { STORE_HEALTH, stores, type StoreServer } from "./cluster";

  const found = createResource((signal) => stores(signal));

  const complete = (servers: StoreServer[]) => servers.filter(({ state }) => state === "complete").length;

  const columns: Column<StoreServer>[] = [
    { key: "server", name: "Server" },
    { key: "shard", name: "Shard" },
    { key: "condition", name: "State" },
    {
      key: "missed",
      name: "Lag",
      title: "Age of the oldest write that it has missed",
      class: "number roomy",
    },
    { key: "repair", name: "Repair", class: "number roomy" },
    { key: "free", name: "Free disk", class: "number roomy" },
  ];
</script>

<ResourceView of={found}>
  {#snippet children(servers)}
    {#if servers.length}
      <div class="stores">
        <Panel title="Store servers" about="{complete(servers)} of {servers.length} complete">
          <Table label="Store servers" {columns} rows={servers} key={({ url }) => url}>
            {#snippet row({ url, shard, state, role, problem, lag_seconds, repair, disk_free_bytes })}
              <th scope="row"><Health state={STORE_HEALTH[state]} words={state} />&nbsp; {url}</th>
              <td>{shard || DASH}</td>
              <td>{state}{role === "active" ? "" : `, ${role}`}{problem ? `: ${problem}` : ""}</td>
              <td class="number roomy">{lag_seconds == null ? DASH : longDuration(lag_seconds)}</td>
              <td class="number roomy">{repair ? percent(repair.done / repair.total) : DASH}</td>
              <td class="number roomy">{disk_free_bytes == null ? DASH : bytes(disk_free_bytes)}</td>
            {/snippet}
          </Table>
        </Panel>
      </div>
    {/if}
  {/snippet}
</ResourceView>

<style>
  .stores {
    margin-top: 12px;
  }
</style>

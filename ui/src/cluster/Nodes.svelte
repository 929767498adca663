<!-- Node list with status and load, followed by health checks and recent events. -->
<script lang="ts">
  import { createResource } from "../shared/api/resource.svelte";
  import Health from "../shared/controls/Health.svelte";
  import type { Column } from "../shared/controls/table";
  import Table from "../shared/controls/Table.svelte";
  import { DASH, amount, bytes, duration, longDuration, percent } from "../shared/format";
  import Panel from "../shared/page/Panel.svelte";
  import ResourceView from "../shared/page/ResourceView.svelte";
  import { view } from "../shared/state/view.svelte";
  import { overview, stateOf, type ClusterNode } from "./cluster";
  import Events from "./Events.svelte";
  import HealthChecks from "./HealthChecks.svelte";
  import Stores from "./Stores.svelte";

  const found = createResource((signal) => overview(signal));

  const memory = ({ status }: ClusterNode) => status && status.memory_used_bytes / status.memory_budget_bytes;
  const lost = ({ status }: ClusterNode) => status && status.rows_lost_by_agents + status.rows_refused;

  const columns: Column<ClusterNode>[] = [
    { key: "name", name: "Node", by: ({ name }) => name },
    { key: "state", name: "State", by: ({ state }) => state },
    { key: "place", name: "Region, zone", class: "roomy", by: ({ region, zone }) => region + zone },
    { key: "agents", name: "Agents", class: "number", by: ({ agents }) => agents },
    {
      key: "memory",
      name: "Memory",
      title: "Share of memory.budget used by rows and tag values",
      class: "number roomy",
      by: memory,
    },
    {
      key: "log",
      name: "WAL",
      title: "Data in the write-ahead log that is not in ClickHouse yet",
      class: "number roomy",
      by: ({ wal_bytes }) => wal_bytes,
    },
    {
      key: "lag",
      name: "Store lag",
      title: "How long rows wait until they are stored",
      class: "number roomy",
      by: ({ store_lag_ms }) => store_lag_ms,
    },
    {
      key: "rows",
      name: "Rows",
      title: "Since the node started",
      class: "number",
      by: ({ status }) => status?.rows_accepted,
    },
    {
      key: "lost",
      name: "Lost rows",
      title: "Rows dropped by agents or rejected by the node",
      class: "number",
      by: lost,
    },
    { key: "up", name: "Uptime", class: "number roomy", by: ({ status }) => status?.uptime_seconds },
    { key: "version", name: "Version", class: "roomy", by: ({ version }) => version },
  ];
</script>

<ResourceView of={found}>
  {#snippet children({ cluster, nodes, nodes_ready, agents, problems })}
    {#if problems.length}
      <ul class="problems" aria-label="Problems">
        {#each problems as problem (problem)}<li>{problem}</li>{/each}
      </ul>
    {/if}
    <Panel
      title="Nodes in {cluster}"
      about="{nodes_ready} of {nodes.length} ready, {amount(agents)} {agents === 1 ? 'agent' : 'agents'}"
    >
      <Table label="Nodes" {columns} rows={nodes} key={({ node_id }) => node_id} order="name">
        {#snippet row(node)}
          <th scope="row">
            <Health state={stateOf(node.state)} words={node.state} />&nbsp;
            {#if node.state === "left"}
              {node.name}
            {:else}
              <a href={view.link(`/cluster/nodes/${encodeURIComponent(node.name)}`)}>{node.name}</a>
            {/if}
          </th>
          <td>{node.state}</td>
          <td class="roomy quiet">{[node.region, node.zone].filter(Boolean).join(", ")}</td>
          <td class="number" title="{Math.round(node.agents_expected ?? node.agents)} expected">
            {amount(node.agents)}
          </td>
          <td class="number roomy">{percent(memory(node))}</td>
          <td class="number roomy">{bytes(node.wal_bytes)}</td>
          <td class="number roomy">{duration(node.store_lag_ms * 1000)}</td>
          <td class="number">{amount(node.status?.rows_accepted)}</td>
          <td class={["number", { bad: lost(node) }]}>
            {#if node.status?.rows_lost_by_agents}
              <a class="bad" href={view.link("/cluster/agents", { sort: "-lost" })}>{amount(lost(node))}</a>
            {:else}
              {amount(lost(node))}
            {/if}
          </td>
          <td class="number roomy">{node.status ? longDuration(node.status.uptime_seconds) : DASH}</td>
          <td class="roomy quiet">{node.version}</td>
        {/snippet}
      </Table>
    </Panel>
  {/snippet}
</ResourceView>
<Stores />
<div class="beside">
  <HealthChecks />
  <div>
    <Events few />
    <p><a href={view.link("/cluster/events")}>All events</a></p>
  </div>
</div>

<style>
  .problems {
    margin: 0 0 12px;
    padding: 10px 14px 10px 32px;
    border-radius: var(--radius);
    background: var(--bad-ground);
  }
  .beside {
    display: grid;
    grid-template-columns: repeat(auto-fit, minmax(min(100%, 480px), 1fr));
    align-items: start;
    gap: 12px;
    margin-top: 12px;
  }
  p {
    padding: 8px 14px;
    font-size: 13px;
  }
</style>

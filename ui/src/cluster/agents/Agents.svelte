<!-- Agent list with status, load and data loss. The node searches, sorts, pages and counts them. -->
<script lang="ts">
  import { createResource } from "../../shared/api/resource.svelte";
  import Health from "../../shared/controls/Health.svelte";
  import SearchBox from "../../shared/controls/SearchBox.svelte";
  import SegmentedControl from "../../shared/controls/SegmentedControl.svelte";
  import type { Column } from "../../shared/controls/table";
  import Table from "../../shared/controls/Table.svelte";
  import { amount, bytes, longDuration, DASH } from "../../shared/format";
  import Empty from "../../shared/page/Empty.svelte";
  import Panel from "../../shared/page/Panel.svelte";
  import ResourceView from "../../shared/page/ResourceView.svelte";
  import { view } from "../../shared/state/view.svelte";
  import { agents, PAGE_AGENTS, stateOf, type Agent } from "../cluster";
  import MissingNodes from "./MissingNodes.svelte";
  import SilentAdvice from "./SilentAdvice.svelte";

  const STATUSES: [string, string][] = [
    ["", "Any status"],
    ["ok", "Capturing normally"],
    ["losing", "Dropped data in the last minute; see the agent's last error"],
    ["faulty", "A thread is stuck, the agent recently failed and restarted, or its region is down"],
    ["shedding", "Shedding load to stay within CPU and memory limits"],
    ["stopped", "Not capturing: the disk is full, or capture is off in the local configuration"],
    ["disabled", "Disabled by an operator"],
    ["silent", "No heartbeat for 10 seconds"],
    ["refused", "Rejected the configuration"],
    ["waiting", "Latest configuration not acknowledged yet"],
    ["restart", "Some settings require a restart"],
  ];
  const group = $derived(view.get("group"));
  const status = $derived(view.get("status"));
  const text = $derived(view.get("find"));
  const version = $derived(view.get("version"));
  const order = $derived(view.get("sort") || "host");
  const offset = $derived(Math.max(parseInt(view.get("start")) || 0, 0));
  const found = createResource((signal) => {
    const sorting = { sort: order.replace("-", ""), descending: `${order.startsWith("-")}` };
    return agents({ group, status, version, search: text, offset: `${offset}`, ...sorting }, signal);
  });

  const count = (value: number) => value.toLocaleString("en");
  /** The most common first. */
  const versions = $derived(
    Object.entries({ ...(version && { [version]: 0 }), ...found.data?.counts.versions }).toSorted(
      (a, b) => b[1] - a[1],
    ),
  );
  const statuses = $derived(
    STATUSES.map(([one, title]) => ({ one, title, agents: found.data?.counts.statuses[one] ?? 0 })).filter(
      ({ one, agents }) => agents || !one || one === status,
    ),
  );

  const columns: Column<Agent>[] = [
    { key: "host", name: "Host", by: ({ host }) => host },
    { key: "status", name: "Status", by: ({ status }) => status },
    { key: "group", name: "Group", class: "roomy", by: ({ group }) => group },
    { key: "config", name: "Configuration", class: "roomy", by: ({ config_state }) => config_state },
    { key: "node", name: "Node", class: "roomy", by: ({ node }) => node },
    {
      key: "cpu",
      name: "CPU",
      title: "Percent of one core",
      class: "number",
      by: ({ cpu_percent }) => cpu_percent,
    },
    { key: "memory", name: "Memory", class: "number roomy", by: ({ memory_bytes }) => memory_bytes },
    {
      key: "spool",
      name: "Unsent",
      title: "Spooled data that no node has stored yet",
      class: "number roomy",
      by: ({ spool_bytes }) => spool_bytes,
    },
    { key: "lost", name: "Lost rows", class: "number", by: ({ lost_rows }) => lost_rows },
    { key: "seen", name: "Last seen", class: "number roomy", by: ({ silent_seconds }) => silent_seconds },
    { key: "version", name: "Version", class: "roomy", by: ({ version }) => version },
  ];
</script>

<div class="choices">
  <SegmentedControl
    label="Agent status"
    choices={statuses.map(({ one, title, agents }) => ({
      name: one ? `${one} ${count(agents)}` : "all",
      title,
      count: one ? agents : undefined,
      href: view.linkHere({ status: one || undefined }),
      isChosen: one === status,
    }))}
  />
  <select aria-label="Version" bind:value={() => version, (version) => view.set({ version })}>
    <option value="">All versions</option>
    {#each versions as [name, agents] (name)}
      <option value={name} disabled={!name}>{name || "unknown"} ({count(agents)})</option>
    {/each}
  </select>
  {#if group}
    <a class="button" href={view.linkHere({ group: undefined })} aria-label="Clear group filter">
      Group {group} <span class="quiet">✕</span>
    </a>
  {/if}
  <SearchBox label="Find agents" placeholder="Host name or ID" />
</div>
<ResourceView of={found}>
  {#snippet children({ agents, missing, warnings, counts })}
    <MissingNodes {missing} />
    {#if agents.some(({ status }) => status === "silent")}<SilentAdvice />{/if}
    {#each warnings as warning (warning)}
      <p class="warning" role="alert">{warning}</p>
    {/each}
    <Panel
      title="Agents"
      about={agents.length && agents.length < counts.matching
        ? `${count(offset + 1)} to ${count(offset + agents.length)} of ${count(counts.matching)}`
        : count(counts.matching)}
    >
      {#if agents.length}
        <Table label="Agents" {columns} rows={agents} key={({ agent_id }) => agent_id} order="host" isSorted>
          {#snippet row(agent)}
            <th scope="row">
              <Health state={stateOf(agent.status)} words={agent.status} /> &nbsp;<a
                href={view.link(`/cluster/agents/${agent.agent_id}`)}
              >
                {agent.host}
              </a>
            </th>
            <td>{agent.status}</td>
            <td class="roomy"><a href={view.link(`/cluster/groups/${agent.group}`)}>{agent.group}</a></td>
            <td class={["roomy", { bad: agent.config_state === "refused" }]} title={agent.config_error}>
              {agent.config_state} <span class="quiet">{agent.config}</span>
            </td>
            <td class="roomy">{agent.node}</td>
            <td class="number">{agent.status === "silent" ? DASH : `${agent.cpu_percent} %`}</td>
            <td class="number roomy">{agent.status === "silent" ? DASH : bytes(agent.memory_bytes)}</td>
            <td class="number roomy">{bytes(agent.spool_bytes)}</td>
            <td class={["number", { bad: agent.lost_rows > 0 }]}>{amount(agent.lost_rows)}</td>
            <td class="number roomy">
              {agent.silent_seconds === null ? DASH : longDuration(agent.silent_seconds)}
            </td>
            <td class="roomy quiet">{agent.version}</td>
          {/snippet}
        </Table>
        {#if agents.length < counts.matching}
          <p class="paging">
            {#if offset}
              <a class="button" href={view.linkHere({ start: `${Math.max(offset - PAGE_AGENTS, 0)}` })}>
                Previous
              </a>
            {/if}
            {#if offset + agents.length < counts.matching}
              <a
                class="button"
                href={view.linkHere({ start: `${offset + PAGE_AGENTS}` })}
                onclick={() => scrollTo(0, 0)}
              >
                Next
              </a>
            {/if}
          </p>
        {/if}
      {:else if group || status || text || version || offset}
        <Empty title="No matching agents">
          <p><a href={view.link("/cluster/agents")}>Show all agents</a></p>
        </Empty>
      {:else}
        <Empty title="No agents connected">
          <p><a href={view.link("/add-data")}>Add an agent</a></p>
        </Empty>
      {/if}
    </Panel>
  {/snippet}
</ResourceView>

<style>
  .choices {
    display: flex;
    flex-wrap: wrap;
    gap: 8px 12px;
    margin-bottom: 12px;
  }
  select {
    max-width: 240px;
  }
  .paging {
    display: flex;
    gap: 8px;
    padding: 8px 14px;
  }
  .warning {
    margin-bottom: 12px;
    padding: 10px 14px;
    border-radius: var(--radius);
    background: var(--warn-ground);
    overflow-wrap: anywhere;
  }
</style>

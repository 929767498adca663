<!-- All agents with their state, load and losses. Very many are found by name, group or status. -->
<script lang="ts">
  import { amount, bytes, longDuration, DASH } from "../format";
  import { asked } from "../node/asked.svelte";
  import { agents, stateOf, type Agent } from "../node/cluster";
  import { view } from "../state/view.svelte";
  import Answered from "./Answered.svelte";
  import Choices from "./Choices.svelte";
  import Empty from "./Empty.svelte";
  import FindBox from "./FindBox.svelte";
  import Health from "./Health.svelte";
  import Panel from "./Panel.svelte";
  import Table from "./Table.svelte";
  import type { Column } from "./table";
  import Unanswered from "./Unanswered.svelte";

  const STATUSES: [string, string][] = [
    ["", "Agents of every status"],
    ["ok", "They capture everything"],
    ["losing", "They have lost data within the last minute; their latest error says what helps"],
    ["faulty", "A thread is stuck, or they restarted after a failure within the last hour"],
    ["shedding", "They look at less, to keep their limits of CPU and memory"],
    ["stopped", "They capture nothing: the disk is full, or their file says so"],
    ["disabled", "An operator switched them off"],
    ["silent", "No node has heard of them for 10 seconds"],
    ["refused", "They cannot use their settings"],
    ["waiting", "They have not confirmed the newest settings yet"],
    ["restart", "Some settings count after their next start"],
  ];
  const group = $derived(view.get("group"));
  const status = $derived(view.get("status"));
  const text = $derived(view.get("find"));
  const found = asked((signal) => agents({ group, status, text }, signal));

  const columns: Column<Agent>[] = [
    { key: "host", name: "Host", by: ({ host }) => host },
    { key: "status", name: "Status", by: ({ status }) => status },
    { key: "group", name: "Group", class: "roomy", by: ({ group }) => group },
    { key: "config", name: "Settings", class: "roomy", by: ({ config_state }) => config_state },
    { key: "node", name: "Node", class: "roomy", by: ({ node }) => node },
    { key: "cpu", name: "CPU", title: "Of one CPU", class: "number", by: ({ cpu_percent }) => cpu_percent },
    { key: "memory", name: "Memory", class: "number roomy", by: ({ memory_bytes }) => memory_bytes },
    {
      key: "spool",
      name: "Unsent",
      title: "Rows on its disk that no node has stored yet",
      class: "number roomy",
      by: ({ spool_bytes }) => spool_bytes,
    },
    { key: "lost", name: "Lost rows", class: "number", by: ({ lost_rows }) => lost_rows },
    { key: "seen", name: "Seen", class: "number roomy", by: ({ silent_seconds }) => silent_seconds },
    { key: "version", name: "Version", class: "roomy", by: ({ version }) => version },
  ];
</script>

<div class="choices">
  <Choices
    label="Status of agents"
    choices={STATUSES.map(([one, title]) => ({
      name: one || "all",
      title,
      href: view.linkHere({ status: one || undefined }),
      isChosen: one === status,
    }))}
  />
  {#if group}
    <a class="button" href={view.linkHere({ group: undefined })} aria-label="Agents of all groups">
      Group {group} <span class="quiet">✕</span>
    </a>
  {/if}
  <FindBox label="Find agents" placeholder="Host name or id" />
</div>
<Answered of={found}>
  {#snippet children({ agents, missing, warnings, tooMany })}
    <Unanswered {missing} />
    {#each warnings as warning (warning)}
      <p class="warning" role="alert">{warning}</p>
    {/each}
    <Panel title="Agents" about={agents.length ? agents.length.toLocaleString("en") : ""}>
      {#if agents.length}
        <Table label="Agents" {columns} rows={agents} key={({ agent_id }) => agent_id} order="host">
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
            <td class="number">{agent.cpu_percent} %</td>
            <td class="number roomy">{bytes(agent.memory_bytes)}</td>
            <td class="number roomy">{bytes(agent.spool_bytes)}</td>
            <td class={["number", { bad: agent.lost_rows > 0 }]}>{amount(agent.lost_rows)}</td>
            <td class="number roomy">
              {agent.silent_seconds === null ? DASH : longDuration(agent.silent_seconds)}
            </td>
            <td class="roomy quiet">{agent.version}</td>
          {/snippet}
        </Table>
      {:else if tooMany}
        <Empty title="{tooMany.toLocaleString('en')} agents are too many for one list">
          <p>Choose another status above, or type the name of a host.</p>
        </Empty>
      {:else if group || status || text}
        <Empty title="No agent is like that">
          <p><a href={view.link("/cluster/agents")}>Show all agents</a></p>
        </Empty>
      {:else}
        <Empty title="No agent is connected">
          <p>
            Start <code>metaflow-agent</code> on a host, with the address of a node in <code>servers</code>.
          </p>
        </Empty>
      {/if}
    </Panel>
  {/snippet}
</Answered>

<style>
  .choices {
    display: flex;
    flex-wrap: wrap;
    gap: 8px 12px;
    margin-bottom: 12px;
  }
  .warning {
    margin-bottom: 12px;
    padding: 10px 14px;
    border-radius: var(--radius);
    background: var(--warn-ground);
    overflow-wrap: anywhere;
  }
</style>

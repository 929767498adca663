<!-- Details of one agent, looked up by ID, machine ID or host name. -->
<script lang="ts">
  import { createResource } from "../../shared/api/resource.svelte";
  import Health from "../../shared/controls/Health.svelte";
  import { term } from "../../shared/filter/filter";
  import { amount, bytes, longDuration } from "../../shared/format";
  import Empty from "../../shared/page/Empty.svelte";
  import Panel from "../../shared/page/Panel.svelte";
  import ResourceView from "../../shared/page/ResourceView.svelte";
  import { view } from "../../shared/state/view.svelte";
  import { found as find, stateOf, type Agent } from "../cluster";
  import { describeLoss } from "./losses";
  import MissingNodes from "./MissingNodes.svelte";
  import SilentAdvice from "./SilentAdvice.svelte";

  let { name }: { name: string } = $props();
  const found = createResource((signal) => find(name, signal));

  /** Omits empty and unknown values. */
  function facts(agent: Agent): [string, string][] {
    const labels = Object.entries(agent.labels).map(([name, value]) => `${name}=${value}`);
    const isSilent = agent.status === "silent";
    const all: [string, string][] = [
      [
        "Last seen",
        agent.silent_seconds === null
          ? "not since the node started"
          : `${longDuration(agent.silent_seconds)} ago`,
      ],
      [isSilent ? "Last connected to" : "Connected to", agent.node],
      ["CPU", isSilent ? "" : `${agent.cpu_percent} % of one core`],
      ["Memory", isSilent ? "" : bytes(agent.memory_bytes)],
      ["Unsent data", bytes(agent.spool_bytes)],
      ["Processes", amount(agent.processes)],
      ["Listening sockets", amount(agent.listeners)],
      ["Region, zone", [agent.region, agent.zone].filter(Boolean).join(", ")],
      ["Labels", labels.join(", ")],
      ["Version", agent.version],
      ["Kernel", `${agent.kernel}, ${agent.architecture}`],
      ["Agent ID", `${agent.agent_id}`],
      ["Machine ID", agent.machine_id],
    ];
    return all.filter(([, value]) => value);
  }
</script>

<p class="back"><a href={view.link("/cluster/agents")}>All agents</a></p>
<ResourceView of={found}>
  {#snippet children({ agents, missing })}
    <MissingNodes {missing} />
    {#each agents as agent (agent.agent_id)}
      {#if agent.status === "silent"}<SilentAdvice id={agent.agent_id} />{/if}
      <Panel>
        <div class="head">
          <h2><Health state={stateOf(agent.status)} words={agent.status} /> {agent.host}</h2>
          <span>{agent.status}</span>
          <a href={view.link("/services", { filter: term("host", agent.host) })}>Services</a>
          <a href={view.link("/profiles", { host: agent.host })}>Profiles</a>
        </div>
        <dl>
          <div>
            <dt>Configuration</dt>
            <dd>
              <a href={view.link(`/cluster/groups/${agent.group}`)}>{agent.group}</a>
              <span class={{ bad: agent.config_state === "refused" }}>
                {agent.config}
                {agent.config_state}
              </span>
            </dd>
          </div>
          {#each facts(agent) as [name, value] (name)}
            <div>
              <dt>{name}</dt>
              <dd>{value}</dd>
            </div>
          {/each}
        </dl>
        {#if agent.config_error}<p class="bad">Configuration rejected: {agent.config_error}</p>{/if}
        {#if agent.config_pending.length}
          <p>These settings take effect after a restart: {agent.config_pending.join(", ")}</p>
        {/if}
        {#if agent.last_error}<p class="bad">Last error: {agent.last_error}</p>{/if}
        {#if Object.keys(agent.losses).length}
          <h3>Dropped data</h3>
          <dl class="losses">
            {#each Object.entries(agent.losses) as [reason, count] (reason)}
              <div>
                <dt class="code">{reason}</dt>
                <dd><b>{amount(count)}</b> {describeLoss(reason)}</dd>
              </div>
            {/each}
          </dl>
        {/if}
        {#if Object.keys(agent.unparsed).length}
          <h3>Seen but not parsed</h3>
          <dl class="losses">
            {#each Object.entries(agent.unparsed) as [what, count] (what)}
              <div>
                <dt>{what}</dt>
                <dd><b>{amount(count)}</b></dd>
              </div>
            {/each}
          </dl>
        {/if}
      </Panel>
    {:else}
      <Panel><Empty title="No agent found with ID, machine ID or host name “{name}”" /></Panel>
    {/each}
  {/snippet}
</ResourceView>

<style>
  .back {
    margin-bottom: 12px;
  }
  .head {
    display: flex;
    align-items: baseline;
    gap: 14px;
    padding: 14px 14px 4px;
  }
  h2 {
    font-size: 16px;
  }
  dl {
    display: grid;
    grid-template-columns: repeat(auto-fill, minmax(min(100%, 250px), 1fr));
    gap: 12px 24px;
    margin: 0;
    padding: 10px 14px 14px;
  }
  h3 {
    padding: 0 14px;
    font-size: 14px;
    font-weight: 600;
  }
  .losses {
    grid-template-columns: minmax(0, 1fr);
  }
  dt {
    color: var(--quiet);
    font-size: 12.5px;
  }
  dd {
    margin: 0;
    overflow-wrap: anywhere;
  }
  p:not(.back) {
    padding: 0 14px 12px;
    overflow-wrap: anywhere;
  }
</style>

<!-- The commands that send data to this node, and whether any has arrived. -->
<script lang="ts">
  import { createResource } from "../shared/api/resource.svelte";
  import { session } from "../shared/api/session.svelte";
  import Copy from "../shared/controls/Copy.svelte";
  import Health from "../shared/controls/Health.svelte";
  import SegmentedControl from "../shared/controls/SegmentedControl.svelte";
  import Heading from "../shared/page/Heading.svelte";
  import Panel from "../shared/page/Panel.svelte";
  import ResourceView from "../shared/page/ResourceView.svelte";
  import { BASE } from "../shared/state/base";
  import { view } from "../shared/state/view.svelte";
  import { arrivals, KINDS } from "./arrivals";
  import { isLoopback, senders } from "./senders";

  const POLL_INTERVAL_MS = 3_000;
  /** The other pages' default range, so that they have something to show. */
  const RECENT_SECONDS = 900;

  let polls = $state(0);
  const found = createResource((signal) => (void polls, arrivals(signal, RECENT_SECONDS)), { live: false });
  $effect(() => {
    const timer = setInterval(() => found.isLoading || document.hidden || (polls += 1), POLL_INTERVAL_MS);
    return () => clearInterval(timer);
  });

  const url = location.origin + BASE;
  /** A node that listens on all addresses is reached under the same name as its UI. */
  const reachable = (address = "0.0.0.0:20035") => address.replace(/^(0\.0\.0\.0|\[::\])/, location.hostname);
</script>

<Heading title="Add data" />
<ResourceView of={found}>
  {#snippet children({ agents, tables, grpc })}
    {const all = $derived(senders({ url, grpc: reachable(grpc), needsToken: Boolean(session.status?.who) }))}
    {const chosen = $derived(all.find(({ name }) => name === view.get("sender")) ?? all[0]!)}
    {const received = $derived(KINDS.filter(({ table }) => tables.includes(table)))}
    <div class="page">
      <Panel>
        <p class="status" role="status">
          {#if agents || received.length}
            <Health state="fine" words="Receiving" />
            <b>Data is arriving.</b>
            {#if agents}
              <!-- The list also has the agents that are not connected. -->
              <span>{agents.toLocaleString("en")} {agents > 1 ? "agents are" : "agent is"} connected.</span>
              <a href={view.link("/cluster/agents")}>Agents</a>
            {/if}
            {#each received as { name, page } (name)}<a href={view.link(page)}>{name}</a>{/each}
          {:else}
            <Health state="unknown" words="Waiting" />
            <b>Waiting for data.</b> <span class="quiet">This changes as soon as some arrives.</span>
          {/if}
        </p>
      </Panel>
      <p class="quiet">
        An agent observes a host's services without changing them. You can also send the telemetry that you
        already have, with or without agents.
      </p>
      <SegmentedControl
        label="Source"
        choices={all.map(({ name }) => ({
          name,
          href: view.linkHere({ sender: name }),
          isChosen: name === chosen.name,
        }))}
      />
      <Panel title={chosen.name}>
        <ol>
          {#each chosen.steps as { text, code } (code)}
            <li>
              <p>{text}</p>
              <pre>{code}</pre>
              <Copy forms={[{ name: "text", text: () => code }]} />
            </li>
          {/each}
        </ol>
        <p class="manual quiet">The details are in docs/{chosen.manual}.</p>
      </Panel>
      {#if isLoopback(url)}
        <p class="quiet">
          You reach this node at a loopback address, which works only on this machine. For other hosts, see
          docs/receivers.md, “Accept remote senders”.
        </p>
      {/if}
    </div>
  {/snippet}
</ResourceView>

<style>
  .page {
    display: grid;
    grid-template-columns: minmax(0, 860px);
    gap: 12px;
  }
  .status {
    display: flex;
    flex-wrap: wrap;
    align-items: center;
    gap: 4px 12px;
    padding: 14px;
  }
  /* Every source must be visible on a phone too. */
  .page :global(nav) {
    flex-wrap: wrap;
  }
  .manual {
    padding: 0 14px 12px;
    font-size: 13px;
  }
  b {
    font-weight: 600;
  }
  ol {
    margin: 0;
    padding: 0 14px;
    list-style: none;
  }
  li {
    margin: 4px 0 14px;
  }
  pre {
    margin: 6px 0 4px;
    padding: 10px 12px;
    border-radius: 6px;
    background: var(--raised);
    overflow-wrap: anywhere;
    white-space: pre-wrap;
  }
</style>

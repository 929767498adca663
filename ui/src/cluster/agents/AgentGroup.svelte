<!-- An agent group's configuration, rollout and version history. -->
<script lang="ts">
  import { get } from "../../shared/api/client";
  import { createResource } from "../../shared/api/resource.svelte";
  import { dateTime, percent } from "../../shared/format";
  import Panel from "../../shared/page/Panel.svelte";
  import ResourceView from "../../shared/page/ResourceView.svelte";
  import { preferences } from "../../shared/state/preferences.svelte";
  import { view } from "../../shared/state/view.svelte";
  import { rules, type GroupDetail } from "../cluster";
  import GroupChange from "./GroupChange.svelte";
  import MissingNodes from "./MissingNodes.svelte";

  let { name }: { name: string } = $props();
  const found = createResource((signal) =>
    get<GroupDetail>(`/v1/agent-groups/${encodeURIComponent(name)}`, signal),
  );
  const time = (seconds: number) => dateTime(seconds, preferences.zone);
</script>

<p class="back"><a href={view.link("/cluster/groups")}>All groups</a></p>
<ResourceView of={found}>
  {#snippet children({
    is_off,
    parent,
    matches,
    rollout,
    versions,
    current,
    effective,
    agents,
    missing,
    ...counts
  })}
    <MissingNodes {missing} />
    <Panel>
      <div class="head">
        <h2>{name}</h2>
        {#if is_off}<b class="warn">disabled</b>{/if}
        {#if parent}
          <span class="quiet">
            inherits from <a href={view.link(`/cluster/groups/${encodeURIComponent(parent)}`)}>{parent}</a>
          </span>
        {/if}
        <span class="quiet">{rules(matches)}</span>
      </div>
      <p>
        <a href={view.link("/cluster/agents", { group: name })} data-count={agents}>
          {agents}
          {agents === 1 ? "agent" : "agents"}
        </a>:
        {counts.applied} up to date, {counts.waiting} waiting, {counts.restart} need a restart,
        {counts.refused} refused, {counts.silent} silent.
      </p>
      {#if rollout}
        <p class={["rollout", { stopped: rollout.stopped }]}>
          {#if rollout.stopped}
            <b>The rollout of version {rollout.version} was stopped:</b> {rollout.stopped}
          {:else}
            <b>Version {rollout.version} is being rolled out</b> since {time(rollout.at)}, to
            {percent(rollout.share / 10_000)} of the agents.
          {/if}
        </p>
      {/if}
      <div class="actions">
        {#if rollout && !rollout.stopped}
          <GroupChange name="Roll out to all" change={{ action: "promote", group: name, share: null }} />
        {/if}
        {#if rollout || current > 1}
          <GroupChange
            name={rollout ? "Abort rollout" : "Roll back"}
            change={{ action: "rollback", group: name, to: null }}
          />
        {/if}
        <GroupChange
          name={is_off ? "Resume capturing" : "Stop capturing"}
          change={{ action: "switch", on: is_off, scope: { group: name } }}
        />
      </div>
    </Panel>
    <div class="beside">
      <Panel title="Configuration" about="including inherited settings">
        <pre>{effective || "All settings use their defaults or the host's local configuration."}</pre>
      </Panel>
      <Panel title="Versions">
        {#each versions.toReversed() as { number, at, note, settings } (number)}
          <details open={number === current}>
            <summary>
              Version {number}{number === current ? " (current)" : ""}
              <span class="quiet">{time(at)} {note}</span>
            </summary>
            <pre>{settings.trim()}</pre>
          </details>
        {:else}
          <p class="quiet">No versions yet.</p>
        {/each}
      </Panel>
    </div>
  {/snippet}
</ResourceView>

<style>
  .back {
    margin-bottom: 12px;
  }
  .head {
    display: flex;
    flex-wrap: wrap;
    align-items: baseline;
    gap: 4px 14px;
    padding: 14px 14px 6px;
  }
  h2 {
    font-size: 16px;
  }
  p:not(.back) {
    padding: 0 14px 12px;
  }
  p:not(.back) a {
    text-decoration: underline;
  }
  .rollout:not(.back) {
    margin: 0 14px 12px;
    padding: 8px 12px;
    border-radius: 6px;
    background: var(--accent-ground);
  }
  .rollout.stopped {
    background: var(--bad-ground);
  }
  .actions {
    display: flex;
    flex-wrap: wrap;
    gap: 10px;
    padding: 0 14px 14px;
  }
  .beside {
    display: grid;
    grid-template-columns: repeat(auto-fit, minmax(min(100%, 420px), 1fr));
    align-items: start;
    gap: 12px;
    margin-top: 12px;
  }
  pre {
    margin: 0;
    padding: 4px 14px 14px;
    overflow-x: auto;
    white-space: pre-wrap;
  }
  summary {
    padding: 6px 14px;
    cursor: pointer;
  }
</style>

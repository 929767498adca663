<!-- Tree of agent groups with their rollout progress. -->
<script lang="ts">
  import { get } from "../../shared/api/client";
  import { createResource } from "../../shared/api/resource.svelte";
  import type { Schema } from "../../shared/api/types";
  import type { Column } from "../../shared/controls/table";
  import Table from "../../shared/controls/Table.svelte";
  import { percent } from "../../shared/format";
  import Panel from "../../shared/page/Panel.svelte";
  import ResourceView from "../../shared/page/ResourceView.svelte";
  import { view } from "../../shared/state/view.svelte";
  import { inTree, rules, type Group } from "../cluster";
  import MissingNodes from "./MissingNodes.svelte";

  const found = createResource((signal) => get<Schema["GroupsResponse"]>("/v1/agent-groups", signal));

  type Counted = "agents" | "applied" | "waiting" | "restart" | "refused" | "silent";
  const COUNTS: [Counted, string, string][] = [
    ["agents", "Agents", "Including subgroups"],
    ["applied", "Applied", "Running the current configuration"],
    ["waiting", "Waiting", "Latest configuration not acknowledged yet"],
    ["restart", "Restart", "Some settings require a restart"],
    ["refused", "Refused", "Rejected the configuration"],
    ["silent", "Silent", "No heartbeat for 10 seconds"],
  ];
  const columns: Column<Group>[] = [
    { key: "name", name: "Group" },
    { key: "version", name: "Version", class: "number roomy" },
    { key: "rollout", name: "Rollout" },
    ...COUNTS.map(([key, name, title]) => ({
      key,
      name,
      title,
      class: key === "agents" || key === "refused" ? "number" : "number roomy",
    })),
  ];
</script>

<ResourceView of={found}>
  {#snippet children({ groups, missing })}
    <MissingNodes {missing} />
    <Panel title="Agent groups" about="each overrides part of agent.toml">
      <Table label="Groups" {columns} rows={inTree(groups)} key={({ name }) => name}>
        {#snippet row(group)}
          <th scope="row" style:padding-left="{14 + group.depth * 20}px">
            <a href={view.link(`/cluster/groups/${encodeURIComponent(group.name)}`)}>{group.name}</a>
            {#if group.is_off}<b class="warn">disabled</b>{/if}
            <span class="quiet roomy">{rules(group.matches)}</span>
          </th>
          <td class="number roomy">{group.current || "–"}</td>
          <td class={{ bad: group.rollout?.stopped }} title={group.rollout?.stopped}>
            {#if group.rollout}
              version {group.rollout.version},
              {group.rollout.stopped ? "stopped" : percent(group.rollout.share / 10_000)}
            {:else}–{/if}
          </td>
          {#each COUNTS as [key], at (key)}
            <td class={[columns[at + 3]?.class, { bad: key === "refused" && group.refused > 0 }]}>
              {group[key]}
            </td>
          {/each}
        {/snippet}
      </Table>
    </Panel>
    <p class="quiet">
      Create groups with <code>metaflow ctl agent group set</code> and configure them with
      <code>metaflow ctl agent config set</code>.
    </p>
  {/snippet}
</ResourceView>

<style>
  p {
    margin-top: 12px;
    font-size: 13px;
  }
</style>

<!-- Cluster page: nodes, agents, configuration, events and health checks. -->
<script lang="ts">
  import SegmentedControl from "../shared/controls/SegmentedControl.svelte";
  import Heading from "../shared/page/Heading.svelte";
  import { view } from "../shared/state/view.svelte";
  import AgentDetail from "./agents/AgentDetail.svelte";
  import AgentGroup from "./agents/AgentGroup.svelte";
  import AgentGroups from "./agents/AgentGroups.svelte";
  import Agents from "./agents/Agents.svelte";
  import Events from "./Events.svelte";
  import NodeDetail from "./NodeDetail.svelte";
  import Nodes from "./Nodes.svelte";

  const PARTS = [
    { path: "", name: "Nodes" },
    { path: "agents", name: "Agents" },
    { path: "groups", name: "Groups" },
    { path: "events", name: "Events" },
  ];
  const part = $derived(view.subject.split("/")[0] ?? "");
  const one = $derived(view.subject.slice(part.length + 1));
</script>

<Heading title="Cluster">
  <SegmentedControl
    label="Cluster sections"
    choices={PARTS.map(({ path, name }) => ({
      name,
      href: view.link(path ? `/cluster/${path}` : "/cluster"),
      isChosen: path === (part === "nodes" ? "" : part),
    }))}
  />
</Heading>
{#if part === "agents"}
  {#if one}{#key one}<AgentDetail name={one} />{/key}{:else}<Agents />{/if}
{:else if part === "groups"}
  {#if one}{#key one}<AgentGroup name={one} />{/key}{:else}<AgentGroups />{/if}
{:else if part === "events"}
  <Events />
{:else if part === "nodes"}
  {#key one}<NodeDetail name={one} />{/key}
{:else}
  <Nodes />
{/if}

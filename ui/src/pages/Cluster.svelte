<!-- Cluster page: nodes, agents, configuration, events and health checks. -->
<script lang="ts">
  import AgentDetail from "../components/AgentDetail.svelte";
  import AgentGroup from "../components/AgentGroup.svelte";
  import AgentGroups from "../components/AgentGroups.svelte";
  import Agents from "../components/Agents.svelte";
  import SegmentedControl from "../components/SegmentedControl.svelte";
  import Events from "../components/Events.svelte";
  import Heading from "../components/Heading.svelte";
  import NodeDetail from "../components/NodeDetail.svelte";
  import Nodes from "../components/Nodes.svelte";
  import { view } from "../state/view.svelte";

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

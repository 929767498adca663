<!-- A host's usage and processes. The parameters `process`, `pod` and `container` add charts for those. -->
<script lang="ts">
  import { createResource } from "../shared/api/resource.svelte";
  import Table from "../shared/controls/Table.svelte";
  import { term } from "../shared/filter/filter";
  import { amount, bytes, percent } from "../shared/format";
  import Heading from "../shared/page/Heading.svelte";
  import Panel from "../shared/page/Panel.svelte";
  import ResourceView from "../shared/page/ResourceView.svelte";
  import { clock } from "../shared/state/clock.svelte";
  import { view } from "../shared/state/view.svelte";
  import * as usage from "./usage";
  import UsagePanel from "./UsagePanel.svelte";

  let { host }: { host: string } = $props();

  const sections = $derived.by(() => {
    const range = clock.range(view.time);
    const [process, pod, container] = ["process", "pod", "container"].map((name) => view.get(name));
    const around: Record<string, string> = pod ? { host, pod } : container ? { host, container } : { host };
    const found = [
      { title: process || pod || container ? `Host ${host}` : "", charts: usage.hostCharts(host, range) },
    ];
    if (pod || container) {
      found.unshift({
        title: pod ? `Pod ${pod}` : `Container ${container}`,
        charts: usage.containerCharts(around, range),
      });
    }
    if (process) {
      const own = { ...around, process };
      found.unshift({
        title: `Process ${process}`,
        charts: [...usage.processCharts(own, ["process"], range), usage.processDisk(own, range)],
      });
    }
    return found;
  });
  const processes = createResource((signal) => usage.processes(host, clock.range(view.time), signal));
  const filter = $derived(term("host", host));
  const focus = (process: string) => view.linkHere({ process, pod: undefined, container: undefined });
</script>

<Heading title={host}>
  <nav aria-label="More about {host}">
    <a href={view.link("/services", { filter })}>Services</a>
    <a href={view.link("/logs", { filter })}>Logs</a>
    <a href={view.link("/profiles", { host })}>Profiles</a>
    <a href={view.link("/cluster/agents", { find: host })}>Agent</a>
  </nav>
</Heading>

{#each sections as { title, charts } (title)}
  {#if title}<h2>{title}</h2>{/if}
  <div class="charts" role="group" aria-label={title || "Usage"}>
    {#each charts as chart (chart.title)}<UsagePanel {...chart} />{/each}
  </div>
{/each}

<Panel title="Processes" about="in this time range">
  <ResourceView of={processes}>
    {#snippet children({ rows })}
      <Table
        label="Processes"
        {rows}
        key={({ name }) => name}
        order="-cpu"
        rowsShown={15}
        columns={[
          { key: "name", name: "Name", by: ({ name }) => name },
          {
            key: "cpu",
            name: "Mean CPU",
            class: "number",
            title: "Percent of one core",
            by: ({ cpu }) => cpu,
          },
          { key: "memory", name: "Peak memory", class: "number", by: ({ memory }) => memory },
          { key: "count", name: "Processes", class: "number roomy", by: ({ count }) => count },
          { key: "restarts", name: "Restarts", class: "number roomy", by: ({ restarts }) => restarts },
          { key: "kills", name: "OOM kills", class: "number roomy", by: ({ kills }) => kills },
          { key: "profile", name: "Profile", class: "number roomy" },
        ]}
      >
        {#snippet row({ name, cpu, memory, count, restarts, kills })}
          <th scope="row">
            {#if name}<a href={focus(name)} onclick={() => scrollTo(0, 0)}>{name}</a>{:else}(other){/if}
          </th>
          <td class="number">{percent(cpu)}</td>
          <td class="number">{bytes(memory)}</td>
          <td class="number roomy">{amount(count)}</td>
          <td class={["number roomy", { warn: restarts }]}>{Math.round(restarts ?? 0)}</td>
          <td class={["number roomy", { bad: kills }]}>{Math.round(kills ?? 0)}</td>
          <td class="number roomy">
            {#if name}<a href={view.link(`/profiles/${encodeURIComponent(name)}`, { host })}>
                Flame graph
              </a>{/if}
          </td>
        {/snippet}
      </Table>
    {/snippet}
  </ResourceView>
</Panel>

<style>
  nav {
    display: flex;
    gap: 14px;
  }
  h2 {
    margin: 18px 0 8px;
    font-size: 15px;
    overflow-wrap: anywhere;
  }
  .charts {
    display: grid;
    grid-template-columns: repeat(3, minmax(0, 1fr));
    gap: 12px;
    margin-bottom: 12px;
  }
  @media (max-width: 1000px) {
    .charts {
      grid-template-columns: minmax(0, 1fr);
    }
  }
</style>

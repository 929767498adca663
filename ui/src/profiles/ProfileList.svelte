<!-- Processes, services or hosts, ranked by on-CPU or off-CPU time. -->
<script lang="ts">
  import { createResource } from "../shared/api/resource.svelte";
  import type { Schema } from "../shared/api/types";
  import SegmentedControl from "../shared/controls/SegmentedControl.svelte";
  import type { Column } from "../shared/controls/table";
  import Table from "../shared/controls/Table.svelte";
  import { amount, percent } from "../shared/format";
  import Heading from "../shared/page/Heading.svelte";
  import Panel from "../shared/page/Panel.svelte";
  import ResourceView from "../shared/page/ResourceView.svelte";
  import { view } from "../shared/state/view.svelte";
  import NoProfile from "./NoProfile.svelte";
  import { ALL, EVENTS, GROUPS, loadList } from "./profiles";

  type Row = Schema["Profiled"];

  const event = $derived(EVENTS.find(({ key }) => key === view.get("event")) ?? EVENTS[0]!);
  const group = $derived(GROUPS.find(({ key }) => key === view.get("group")) ?? GROUPS[0]!);
  const host = $derived(view.get("host"));
  const found = createResource((signal) =>
    loadList(group, { name: "", host, event: event.key, filter: view.selector }, view.time, signal),
  );

  const isOnCpu = $derived(event.key === "on-cpu");
  const isHosts = $derived(group.key === "host");
  const link = (row: Row) =>
    isHosts ? view.linkHere({ group: undefined, host: row.name }) : graph(row.name);
  const graph = (name: string) =>
    view.link(`/profiles/${encodeURIComponent(name)}`, { event: view.get("event"), host });

  const columns: Column<Row>[] = $derived([
    { key: "name", name: "Name", by: (row) => row.name },
    { key: "share", name: "", class: "roomy" },
    {
      key: "spent",
      name: isOnCpu ? "CPU" : "Threads",
      title: isOnCpu ? "Percent of one core, as in top" : "Average number of waiting threads",
      class: "number",
      by: (row) => row.threads,
    },
    isHosts
      ? { key: "many", name: "Processes", class: "number roomy", by: (row) => row.processes }
      : { key: "many", name: "Hosts", class: "number roomy", by: (row) => row.hosts },
  ]);
</script>

<Heading title="Profiles">
  {#if host}
    <span class="quiet">on {host}</span>
    <a href={view.linkHere({ host: undefined })}>All hosts</a>
  {/if}
</Heading>
<div class="choices">
  <SegmentedControl
    label="Profile type"
    choices={EVENTS.map(({ key, name, about }) => ({
      name,
      title: about,
      href: view.linkHere({ event: key === "on-cpu" ? undefined : key }),
      isChosen: key === event.key,
    }))}
  />
  <SegmentedControl
    label="Group by"
    choices={GROUPS.map(({ key, name }) => ({
      name,
      href: view.linkHere({ group: key === "process" ? undefined : key }),
      isChosen: key === group.key,
    }))}
  />
  <a class="button" href={graph(ALL)}>Flame graph of all processes{host ? ` on ${host}` : ""}</a>
</div>
<ResourceView of={found}>
  {#snippet children({ rows, sql })}
    <Panel title={group.name} about="by {event.name} time" {sql}>
      {#if rows.length}
        <Table label={group.name} {columns} {rows} key={(row) => row.name} order="-spent">
          {#snippet row(row)}
            <th scope="row">
              {#if row.name}
                <a href={link(row)}>{row.name}</a>
              {:else}
                <span class="quiet">Kernel, short-lived</span>
              {/if}
            </th>
            <td class="roomy bar"><i style:width="{(row.threads / (rows[0]?.threads || 1)) * 100}%"></i></td>
            <td class="number">{(isOnCpu ? percent : amount)(row.threads)}</td>
            <td class="number roomy">{isHosts ? row.processes : row.hosts}</td>
          {/snippet}
        </Table>
      {:else}
        <NoProfile event={event.key} />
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
  th {
    width: 40%;
    max-width: 0;
    overflow: hidden;
    text-overflow: ellipsis;
  }
  .bar {
    width: 40%;
  }
  i {
    display: block;
    min-width: 1px;
    height: 8px;
    border-radius: 2px;
    background: var(--series-1);
    opacity: 0.55;
  }
</style>

<!-- All hosts with their latest usage, the busiest first. -->
<script lang="ts">
  import { query } from "../shared/api/client";
  import { createResource } from "../shared/api/resource.svelte";
  import SearchBox from "../shared/controls/SearchBox.svelte";
  import type { Column } from "../shared/controls/table";
  import Table from "../shared/controls/Table.svelte";
  import { where } from "../shared/filter/statement";
  import { amount, bytes, DASH, longDuration } from "../shared/format";
  import Empty from "../shared/page/Empty.svelte";
  import Heading from "../shared/page/Heading.svelte";
  import Panel from "../shared/page/Panel.svelte";
  import ResourceView from "../shared/page/ResourceView.svelte";
  import { clock } from "../shared/state/clock.svelte";
  import { hostLink, view } from "../shared/state/view.svelte";
  import Meter from "./Meter.svelte";
  import { hosts } from "./usage";

  type Host = Awaited<ReturnType<typeof hosts>>[number];

  /** A host belongs to the environments and namespaces of what runs on it. */
  const found = createResource(async (signal) => {
    const sql =
      view.selector &&
      `SELECT host FROM series ${where(view.time, view.selector)} GROUP BY host LIMIT 1000000`;
    const [all, selected] = await Promise.all([
      hosts(clock.range(view.time), signal),
      sql && query(sql, signal),
    ]);
    const names = selected && new Set(selected.rows.map((row) => row.host));
    return names ? all.filter(({ name }) => names.has(name)) : all;
  });
  const wanted = $derived(view.get("find").toLowerCase());

  const figure = (key: keyof Host, name: string, more: Partial<Column<Host>> = {}): Column<Host> => ({
    key,
    name,
    class: "number roomy",
    by: (host) => host[key],
    ...more,
  });
  const columns = [
    figure("name", "Host", { class: "" }),
    figure("cpu", "CPU", { class: "number" }),
    figure("cores", "Cores"),
    figure("load", "Load", { title: "One-minute load average" }),
    figure("memory", "Memory", { class: "number", title: "Memory that is not available to new processes" }),
    figure("installed", "Total"),
    figure("disk", "Disk I/O"),
    figure("network", "Network"),
    figure("kills", "OOM kills", { title: "In this time range" }),
    figure("uptime", "Uptime"),
  ];
  const perSecond = (value: number | null) => (value === null ? DASH : `${bytes(value)}/s`);
</script>

<Heading title="Hosts">
  {#snippet controls()}<SearchBox label="Find hosts" />{/snippet}
</Heading>
<ResourceView of={found}>
  {#snippet children(all)}
    {const rows = $derived(all.filter(({ name }) => name.toLowerCase().includes(wanted)))}
    <Panel>
      {#if rows.length}
        <Table label="Hosts" {columns} {rows} key={({ name }) => name} order="-cpu">
          {#snippet row(host)}
            <th scope="row">
              <a href={hostLink(host.name)}>{host.name}</a>
              {#if host.uptime === null}<small class="bad">no recent data</small>{/if}
            </th>
            <td class="number"><Meter share={host.cpu} /></td>
            <td class="number roomy quiet">{amount(host.cores)}</td>
            <td class={["number roomy", { warn: (host.load ?? 0) > (host.cores ?? 1) }]}>
              {amount(host.load)}
            </td>
            <td class="number"><Meter share={host.memory} /></td>
            <td class="number roomy quiet">{bytes(host.installed)}</td>
            <td class="number roomy">{perSecond(host.disk)}</td>
            <td class="number roomy">{perSecond(host.network)}</td>
            <td class={["number roomy", { bad: host.kills }]}>{Math.round(host.kills ?? 0)}</td>
            <td class="number roomy quiet">{host.uptime === null ? DASH : longDuration(host.uptime)}</td>
          {/snippet}
        </Table>
      {:else}
        <Empty title={all.length ? "No host matches" : "No host metrics in this time range"}>
          <p><a href={view.link("/cluster/agents")}>View agents</a></p>
        </Empty>
      {/if}
    </Panel>
  {/snippet}
</ResourceView>

<!-- Trace summary by operation: request count and time on the critical path. -->
<script lang="ts">
  import Table from "../shared/controls/Table.svelte";
  import { duration, percent } from "../shared/format";
  import { serviceLink } from "../shared/state/view.svelte";
  import type { Operation } from "./criticalPath";

  interface Props {
    operations: Operation[];
    colors: Map<string, string>;
    /** Duration of the whole trace, in microseconds. */
    totalTime: number;
  }
  let { operations, colors, totalTime }: Props = $props();
</script>

<Table
  label="Operations"
  rows={operations}
  key={({ service, protocol, name }) => `${service}\n${protocol}\n${name}`}
  order="-spent"
  columns={[
    { key: "service", name: "Service", by: ({ service }) => service },
    { key: "name", name: "Request", by: ({ name }) => name },
    { key: "count", name: "Count", class: "number", by: ({ count }) => count },
    { key: "errors", name: "Errors", class: "number roomy", by: ({ errors }) => errors },
    {
      key: "spent",
      name: "Critical path",
      class: "number",
      title: "Self time of these requests on the critical path",
      by: ({ spent }) => spent,
    },
    { key: "share", name: "Share", class: "number roomy", by: ({ spent }) => spent },
    { key: "transit", name: "Network and client", class: "number roomy", by: ({ transit }) => transit },
  ]}
>
  {#snippet row({ service, name, protocol, count, errors, spent, transit })}
    <th scope="row">
      <i style:background="var({colors.get(service)})"></i><a href={serviceLink(service)}>{service}</a>
    </th>
    <td class="name" title={name}><small>{protocol}</small> {name}</td>
    <td class="number">{count}</td>
    <td class={["number roomy", { bad: errors }]}>{errors}</td>
    <td class="number">{duration(spent)}</td>
    <td class="number roomy">{percent(spent / totalTime)}</td>
    <td class="number roomy">{duration(transit || null)}</td>
  {/snippet}
</Table>

<style>
  i {
    display: inline-block;
    width: 9px;
    height: 9px;
    margin-right: 8px;
    border-radius: 3px;
  }
  .name {
    overflow: hidden;
    width: 60%;
    max-width: 0;
    text-overflow: ellipsis;
  }
  small {
    color: var(--quiet);
  }
</style>

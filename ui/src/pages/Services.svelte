<!-- Landing page: all services with their request rate, errors, latency and callers. -->
<script lang="ts">
  import Sparkline from "../charts/Sparkline.svelte";
  import { amount, duration, percent } from "../format";
  import { query, type QueryResult } from "../api/client";
  import { createResource } from "../api/resource.svelte";
  import { latencyAccuracy, services, statements, type Service, type State } from "../api/services";
  import ResourceView from "../components/ResourceView.svelte";
  import Empty from "../components/Empty.svelte";
  import Heading from "../components/Heading.svelte";
  import Health from "../components/Health.svelte";
  import Panel from "../components/Panel.svelte";
  import Table from "../components/Table.svelte";
  import type { Column } from "../components/table";
  import { clock } from "../state/clock.svelte";
  import { serviceLink, view } from "../state/view.svelte";

  const NOTHING: QueryResult = { columns: [], rows: [], notes: [] };
  const found = createResource<Service[]>(async (signal, early) => {
    const range = clock.settled(view.time);
    const [figures, latency, timeSeries, callers] = statements(view.time, view.filter).map((sql) =>
      query(sql, signal),
    );
    // The latency query is the slowest, so render the rows without waiting for it.
    void figures!.then(
      (data) => early(services([data, NOTHING, NOTHING, NOTHING], range)),
      () => {},
    );
    return services(await Promise.all([figures!, latency!, timeSeries!, callers!]), range);
  });

  const STATES: [State, string, string][] = [
    ["failing", "failing", "At least 5 % of requests end in a server error or a timeout"],
    ["errors", "with errors", "At least 1 % server errors and timeouts, or 10 % errors of any kind"],
    ["fine", "healthy", "Few or no requests fail"],
  ];

  // Sort by the displayed precision, so that tiny changes do not reorder rows.
  const steady = (value: number | null) => (value === null ? null : Number(value.toPrecision(3)));

  const columns: Column<Service>[] = $derived([
    { key: "name", name: "Service", by: (row) => row.name },
    { key: "protocol", name: "Protocol", class: "roomy", by: (row) => row.protocols },
    { key: "course", name: "", class: "roomy" },
    { key: "rate", name: "Requests/s", class: "number", by: (row) => steady(row.rate) },
    { key: "errors", name: "Errors", class: "number", by: (row) => steady(row.errors) },
    {
      key: "p50",
      name: "p50",
      class: "number roomy",
      title: `Median latency ${latencyAccuracy(view.time)}`,
      by: (row) => steady(row.p50),
    },
    {
      key: "p95",
      name: "p95",
      class: "number roomy",
      title: `95th percentile latency ${latencyAccuracy(view.time)}`,
      by: (row) => steady(row.p95),
    },
    { key: "callers", name: "Callers", class: "roomy", by: (row) => -row.callersCount },
  ]);
</script>

<Heading title="Services" />
<ResourceView of={found}>
  {#snippet children(all)}
    {#if all.length === 0}
      <Panel>
        <Empty title="No requests in this time range">
          <p>
            Services appear a few seconds after their first request.
            <a href={view.link("/cluster")}>Check that agents are connected</a>
          </p>
        </Empty>
      </Panel>
    {:else}
      <nav class="states" aria-label="Service health">
        {#each STATES as [state, words, title] (state)}
          <a
            {title}
            href={view.linkHere({ state: view.get("state") === state ? undefined : state })}
            aria-current={view.get("state") === state ? "true" : undefined}
          >
            <Health {state} />
            <b>{all.filter((service) => service.state === state).length}</b>
            {words}
          </a>
        {/each}
      </nav>
      <Panel>
        <Table
          label="Services"
          {columns}
          rows={all.filter((service) => !view.get("state") || service.state === view.get("state"))}
          key={(service) => `${service.kind}/${service.name}`}
          order="-rate"
        >
          {#snippet row(service)}
            <th scope="row">
              <span class="name">
                <Health state={service.state} />
                <a href={serviceLink(service.name)}>{service.name || "(unknown)"}</a>
                {#if service.instances > 1}<span class="quiet">×{service.instances}</span>{/if}
                {#if service.hasPending}
                  <span class="warn" title="Requests waited for a response for 10 s or more">pending</span>
                {/if}
              </span>
            </th>
            <td class="roomy quiet">{service.protocols}</td>
            <td class="roomy"><Sparkline values={service.timeSeries} /></td>
            <td class="number">{amount(service.rate)}</td>
            <td class={["number", { failing: "bad", errors: "warn", fine: "" }[service.state]]}>
              {service.errors ? percent(service.errors) : "0"}
            </td>
            <td class="number roomy">{duration(service.p50)}</td>
            <td class="number roomy">{duration(service.p95)}</td>
            <td class="roomy callers">
              {#each service.callers as caller, at (caller)}
                {at ? ", " : ""}<a href={serviceLink(caller)}>{caller}</a>
              {/each}
              {#if service.callersCount > service.callers.length}
                <span class="quiet">+{service.callersCount - service.callers.length}</span>
              {/if}
            </td>
          {/snippet}
        </Table>
      </Panel>
    {/if}
  {/snippet}
</ResourceView>

<style>
  .states {
    display: flex;
    flex-wrap: wrap;
    gap: 8px;
    margin-bottom: 12px;
  }
  .states a {
    display: flex;
    align-items: center;
    gap: 7px;
    padding: 5px 12px;
    border: 1px solid var(--line);
    border-radius: 99px;
    background: var(--surface);
    color: var(--text);
  }
  .states a:hover {
    border-color: var(--line-strong);
    text-decoration: none;
  }
  .states a[aria-current] {
    border-color: var(--accent);
    background: var(--accent-ground);
  }
  .name {
    display: flex;
    align-items: center;
    gap: 9px;
    max-width: 34ch;
  }
  .name a {
    overflow: hidden;
    color: var(--text);
    text-overflow: ellipsis;
  }
  .callers {
    width: 30%;
  }
  .callers a {
    color: var(--quiet);
  }
  @media (max-width: 700px) {
    .name {
      max-width: 17ch;
    }
  }
</style>

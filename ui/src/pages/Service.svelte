<!-- Service page: request rate, errors and latency over time, with callers and callees. -->
<script lang="ts">
  import Chart from "../charts/Chart.svelte";
  import { amount, duration, percent } from "../format";
  import { query } from "../api/client";
  import { createResource } from "../api/resource.svelte";
  import { term } from "../api/filter";
  import * as service from "../api/service";
  import { latencyAccuracy, known, number, text } from "../api/services";
  import { withRates, withRatesByTime } from "../api/statement";
  import ResourceView from "../components/ResourceView.svelte";
  import Empty from "../components/Empty.svelte";
  import Heading from "../components/Heading.svelte";
  import Panel from "../components/Panel.svelte";
  import MetricsTable from "../components/MetricsTable.svelte";
  import ServiceTags from "../components/ServiceTags.svelte";
  import { clock } from "../state/clock.svelte";
  import { serviceLink, view } from "../state/view.svelte";

  const name = view.subject;
  const sql = $derived(service.statements(name, view.time, view.filter));

  /** Inbound requests, or outbound requests for a pure client. */
  const byTime = (of: "timeSeries" | "latency") =>
    createResource(async (signal) => {
      const { served, sent } = sql;
      const range = clock.settled(view.time);
      const data = await query(served[of], signal);
      const isServer = data.rows.some((row) => number(row, "requests") > 0);
      const shown = isServer ? data : await query(sent[of], signal);
      return {
        ...withRatesByTime(shown, range),
        sql: (isServer ? served : sent)[of],
        direction: isServer ? "" : "outbound",
      };
    });
  const timeSeries = byTime("timeSeries");
  const latency = byTime("latency");
  const figures = (sql: () => string) =>
    createResource(async (signal) => {
      const range = clock.settled(view.time);
      return withRates(await query(sql(), signal), range);
    });
  const pending = createResource((signal) => query(sql.pending, signal));
  const callers = figures(() => sql.callers);
  const callees = figures(() => sql.callees);
  const endpoints = figures(() => sql.endpoints);
  const instances = figures(() => sql.instances);
  const network = createResource((signal) => query(sql.network, signal));

  const hasPending = $derived(pending.data?.rows.some((row) => number(row, "waiting") > 0));
  /** The service neither received nor sent any requests. */
  const isSilent = $derived(
    !hasPending && timeSeries.data?.rows.every((row) => number(row, "requests") === 0),
  );

  const requestsOf = (filter: string) => view.link("/requests", { filter });
  const own = term("server", name);
</script>

<Heading title={name}>
  <nav aria-label="More about {name}">
    <a href={requestsOf(own)}>Requests</a>
    <a href={requestsOf(`${own} status!=normal`)}>Errors</a>
    <a href={view.link("/map", { filter: term("service", name), selected: name })}>Map</a>
    <a href={view.link(`/profiles/${encodeURIComponent(name)}`)}>Profile</a>
  </nav>
</Heading>
<ServiceTags service={name} />

{#if isSilent}
  <div class="silent">
    <Panel>
      <Empty title="No requests for “{name}” in this time range">
        <p><a href={view.link("/services")}>Show all services</a></p>
      </Empty>
    </Panel>
  </div>
{:else}
  <div class="charts">
    <Panel title="Requests" about="{timeSeries.data?.direction ?? ''} per second" sql={timeSeries.data?.sql}>
      <ResourceView of={timeSeries}>
        {#snippet children({ rows })}
          <Chart
            label="Requests per second"
            times={rows.map((row) => number(row, "t"))}
            series={[{ name: "requests/s", values: rows.map((row) => known(row, "rate")) }]}
            format={amount}
          />
        {/snippet}
      </ResourceView>
    </Panel>
    <Panel
      title="Errors"
      about="share of {timeSeries.data?.direction ?? ''} requests"
      sql={timeSeries.data?.sql}
    >
      <ResourceView of={timeSeries}>
        {#snippet children({ rows })}
          <Chart
            label="Error rate"
            times={rows.map((row) => number(row, "t"))}
            series={[
              { name: "server and timeout", values: rows.map(service.serverErrors), color: "--bad" },
              { name: "client", values: rows.map(service.clientErrors), color: "--warn" },
            ]}
            format={percent}
          />
        {/snippet}
      </ResourceView>
    </Panel>
    <Panel
      title="Latency"
      about="{latency.data?.direction ?? ''} {latencyAccuracy(view.time)}"
      sql={latency.data?.sql}
    >
      <ResourceView of={latency}>
        {#snippet children({ rows })}
          <Chart
            label="Latency"
            times={rows.map((row) => number(row, "t"))}
            series={[
              { name: "p95", values: rows.map((row) => known(row, "p95")) },
              { name: "p50", values: rows.map((row) => known(row, "p50")), color: "--series-3" },
            ]}
            format={duration}
          />
        {/snippet}
      </ResourceView>
    </Panel>
    {#if hasPending}
      <Panel title="Pending" about="requests waiting 10 s or more" sql={sql.pending}>
        <ResourceView of={pending}>
          {#snippet children({ rows })}
            <Chart
              label="Pending requests"
              times={rows.map((row) => number(row, "t"))}
              series={[
                { name: "requests", values: rows.map((row) => known(row, "waiting")), color: "--warn" },
              ]}
              format={amount}
            />
          {/snippet}
        </ResourceView>
      </Panel>
    {/if}
  </div>

  <div class="pairs">
    <Panel title="Callers" sql={sql.callers}>
      <ResourceView of={callers}>
        {#snippet children({ rows })}
          <MetricsTable
            label="Callers"
            {rows}
            by="caller"
            nothing="No callers in this time range"
            link={(row) => serviceLink(text(row, "caller"))}
          />
        {/snippet}
      </ResourceView>
    </Panel>
    <Panel title="Callees" sql={sql.callees}>
      <ResourceView of={callees}>
        {#snippet children({ rows })}
          <MetricsTable
            label="Callees"
            {rows}
            by="callee"
            nothing="No callees in this time range"
            link={(row) => serviceLink(text(row, "callee"))}
          />
        {/snippet}
      </ResourceView>
    </Panel>
    <Panel title="Endpoints" sql={sql.endpoints}>
      <ResourceView of={endpoints}>
        {#snippet children({ rows })}
          <MetricsTable
            label="Endpoints"
            {rows}
            by="endpoint"
            link={(row) => requestsOf(`${own} ${term("endpoint", text(row, "endpoint"))}`)}
          />
        {/snippet}
      </ResourceView>
    </Panel>
    <Panel title="Instances" sql={sql.instances}>
      <ResourceView of={instances}>
        {#snippet children({ rows })}
          <MetricsTable
            label="Instances"
            {rows}
            by="instance"
            beside="host"
            link={(row) => requestsOf(`${own} ${term("host_1", text(row, "host"))}`)}
          />
        {/snippet}
      </ResourceView>
    </Panel>
  </div>
{/if}

<Panel title="Network" about="TCP connections to this service" sql={sql.network}>
  <ResourceView of={network}>
    {#snippet children({ rows })}
      <dl>
        {#each service.networkStats(rows[0]) as { name, value, title, isBad } (name)}
          <div {title}>
            <dt>{name}</dt>
            <dd class={{ bad: isBad }}>{value}</dd>
          </div>
        {/each}
      </dl>
    {/snippet}
  </ResourceView>
</Panel>

<style>
  nav {
    display: flex;
    gap: 14px;
  }
  .silent {
    margin-bottom: 12px;
  }
  .charts,
  .pairs {
    display: grid;
    grid-template-columns: repeat(auto-fit, minmax(min(100%, 310px), 1fr));
    gap: 12px;
    margin-bottom: 12px;
  }
  .pairs {
    grid-template-columns: repeat(auto-fit, minmax(min(100%, 480px), 1fr));
    align-items: start;
  }
  dl {
    display: flex;
    flex-wrap: wrap;
    gap: 10px 36px;
    margin: 0;
    padding: 4px 14px 14px;
  }
  dt {
    color: var(--quiet);
    font-size: 12.5px;
  }
  dd {
    margin: 0;
    font-size: 17px;
    font-weight: 550;
  }
</style>

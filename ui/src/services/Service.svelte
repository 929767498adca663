<!-- Service page: health, requests, CPU and memory, callers, callees, endpoints, instances and logs. -->
<script lang="ts">
  import { loadPage, readableStatement } from "../explorer/list/list";
  import RowList from "../explorer/list/RowList.svelte";
  import { LOGS } from "../explorer/signals";
  import { processCharts } from "../hosts/usage";
  import UsagePanel from "../hosts/UsagePanel.svelte";
  import Hints from "../profiles/Hints.svelte";
  import { serviceHints } from "../profiles/profiles";
  import { query } from "../shared/api/client";
  import { CONDITIONS } from "../shared/api/conditions";
  import { diagnose, unlisted, type Diagnosis } from "../shared/api/diagnosis";
  import { createResource } from "../shared/api/resource.svelte";
  import { number, text, known, type Row } from "../shared/api/rows";
  import ChartPanel from "../shared/charts/ChartPanel.svelte";
  import { createSource } from "../shared/charts/source.svelte";
  import Health from "../shared/controls/Health.svelte";
  import { term, withTerm } from "../shared/filter/filter";
  import { hasClientTag, rangeOf, withRatesByTime } from "../shared/filter/statement";
  import Empty from "../shared/page/Empty.svelte";
  import Heading from "../shared/page/Heading.svelte";
  import Panel from "../shared/page/Panel.svelte";
  import ResourceView from "../shared/page/ResourceView.svelte";
  import { clock } from "../shared/state/clock.svelte";
  import { serviceLink, view } from "../shared/state/view.svelte";
  import Findings from "./Findings.svelte";
  import MetricsTable from "./MetricsTable.svelte";
  import * as service from "./service";
  import { latencyAccuracy, NOTHING } from "./services";
  import ServiceTags from "./ServiceTags.svelte";

  const LOG_LINES = 10;
  /** The panels below the charts have half of the page's statements, and few of them fit on a screen. */
  const IN_SIGHT = { live: "in-sight" } as const;

  const name = view.subject;
  const sql = $derived(service.statements(name, view.time, view.filter));

  const diagnosis = createResource((signal) => diagnose(view.time, signal, name));

  /** Inbound requests, or outbound requests for a pure client. */
  const traffic = createSource(async (time, signal) => {
    const { served, sent } = service.statements(name, time, view.filter);
    const range = clock.settled(time);
    const data = await query(served, signal);
    const hasRequests = (row: Row) => number(row, "requests") > 0;
    const isServer = data.rows.some(hasRequests);
    const all = isServer ? data : await query(sent, signal);
    // The charts leave out a bucket that has just begun, which may have all requests of a new service.
    return {
      ...withRatesByTime(all, rangeOf(served, range)),
      isServer,
      isEmpty: !all.rows.some(hasRequests),
      hasPending: data.rows.some((row) => number(row, "waiting") > 0),
    };
  });
  const timeSeries = traffic.current;
  /** A pure client has none. */
  const health = $derived.by((): Diagnosis["services"][number] | undefined => {
    // Of several services with this name, the worst is first.
    const listed = diagnosis.data?.services[0];
    if (listed || !diagnosis.data || !timeSeries.data?.isServer) return listed;
    const { rows } = timeSeries.data;
    const next = rows[rows.findLastIndex((row) => number(row, "requests") > 0) + 1];
    return { service: name, state: unlisted(diagnosis.data, next ? number(next, "t") : Infinity) };
  });
  const direction = $derived(timeSeries.data?.isServer === false ? "outbound" : "");
  const isClientSide = $derived(Boolean(direction) || hasClientTag(view.filter));
  const ownSide = $derived(`${hasClientTag(view.filter) ? "client" : "server"}-side latency`);
  const queries = $derived(service.chartQueries(name, view.filter, !direction));
  const hasPending = $derived(Boolean(timeSeries.data?.hasPending));
  const pending = createSource(async (time, signal) =>
    hasPending ? query(service.statements(name, time, view.filter).pending, signal) : NOTHING,
  );
  const callerLatency = createSource(async (time, signal) => {
    const [sql, range] = [service.statements(name, time, view.filter).callerLatency, clock.settled(time)];
    return withRatesByTime(await query(sql, signal), rangeOf(sql, range));
  });
  const lines =
    (...all: { name: string; color?: string; of: (row: Row) => number | null }[]) =>
    ({ rows }: { rows: Row[] }) => ({
      times: rows.map((row) => number(row, "t")),
      series: all.map(({ of, ...series }) => ({ ...series, values: rows.map(of) })),
    });

  const figures = (sql: () => string) =>
    createResource(
      (signal) => service.loadFigures((it) => query(it, signal), sql(), view.time, clock.settled(view.time)),
      IN_SIGHT,
    );
  const callers = figures(() => sql.callers);
  const callees = figures(() => sql.callees);
  const endpoints = figures(() => sql.endpoints);
  const instances = figures(() => sql.instances);
  const network = createResource(
    (signal) =>
      service.loadNetwork((it) => query(it, signal), sql.network, view.time, clock.settled(view.time)),
    IN_SIGHT,
  );
  // They are about settings, and reading a profile on every refresh would cost more than a chart.
  const hints = createResource((signal) => serviceHints(name, clock.range(view.time), signal), {
    live: false,
  });

  const logFilter = $derived(withTerm(view.filter, term("service", name)));
  const listing = $derived({ signal: LOGS, time: view.time, filter: logFilter, columns: LOGS.columns });
  const logsSql = $derived(readableStatement(listing));
  const latest = createResource(
    (signal) => loadPage((sql) => query(sql, signal), listing, LOG_LINES),
    IN_SIGHT,
  );
  const usage = $derived(
    processCharts({ service: name }, ["host", "pod", "process"], clock.range(view.time)),
  );

  /** The service neither received nor sent any requests. */
  const isSilent = $derived(!hasPending && timeSeries.data?.isEmpty);

  const own = $derived(withTerm(view.filter, term("server", name)));
  const requestsOf = (filter: string) => view.link("/requests", { filter });
</script>

<Heading title={name}>
  {#if health}
    {const condition = $derived(CONDITIONS[health.state])}
    <span role="status" aria-label="Health" title={health.reason ?? condition.about}>
      <Health state={condition.light} words="" />
      {condition.name}
    </span>
  {/if}
  <nav aria-label="More about {name}">
    <a href={requestsOf(own)}>Requests</a>
    <a href={view.link("/incidents", { service: name })}>Incidents</a>
    <a href={view.link("/errors", { filter: own })}>Errors</a>
    <a href={view.link("/logs", { filter: logFilter })}>Logs</a>
    <a href={view.link("/map", { filter: term("service", name), selected: name })}>Map</a>
    <a href={view.link(`/profiles/${encodeURIComponent(name)}`)}>Profile</a>
  </nav>
</Heading>
<ServiceTags service={name} />
<!-- If the charts fail too, their error messages are enough. -->
{#if !timeSeries.failure && (diagnosis.data || diagnosis.failure)}
  <ResourceView of={diagnosis}>
    {#snippet children({ findings })}<Findings {findings} />{/snippet}
  </ResourceView>
{/if}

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
    <ChartPanel
      title="Requests"
      about="{direction} per second"
      label="Requests per second"
      source={traffic}
      lines={lines({ name: "requests/s", of: (row) => known(row, "rate") })}
      query={queries.requests}
    />
    <ChartPanel
      title="Errors"
      about="share of {direction} requests"
      label="Error rate"
      unit="percentunit"
      source={traffic}
      lines={lines(
        { name: "server, timeout", of: service.serverErrors, color: "--bad" },
        { name: "client", of: service.clientErrors, color: "--warn" },
      )}
      query={queries.errors}
    />
    <ChartPanel
      title="Latency"
      about="{direction} {isClientSide ? 'client side' : 'server side'} {latencyAccuracy(view.filter)}"
      unit="µs"
      source={traffic}
      lines={lines(
        { name: "p99", of: (row) => known(row, "p99"), color: "--series-4" },
        { name: "p95", of: (row) => known(row, "p95"), color: "--series-1" },
        { name: "p50", of: (row) => known(row, "p50"), color: "--series-3" },
      )}
      query={queries.latency}
    />
  </div>
  <div class="charts">
    {#if timeSeries.data && !isClientSide}
      <ChartPanel
        title="Latency for callers"
        about="client side, where observed"
        unit="µs"
        source={callerLatency}
        lines={lines(
          { name: "p95", of: (row) => known(row, "p95"), color: "--series-1" },
          { name: "p50", of: (row) => known(row, "p50"), color: "--series-3" },
        )}
        query={queries.callerLatency}
      />
    {/if}
    {#each usage as chart (chart.title)}<UsagePanel {...chart} />{/each}
    {#if hasPending}
      <ChartPanel
        title="Pending"
        about="requests waiting 10 s or more"
        label="Pending requests"
        source={pending}
        lines={lines({ name: "requests", of: (row) => known(row, "waiting"), color: "--warn" })}
        query={queries.pending}
      />
    {/if}
  </div>

  <div class="pairs">
    <Panel title="Endpoints" about={ownSide} sql={sql.endpoints}>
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
    <Panel title="Instances" about={ownSide} sql={sql.instances}>
      <ResourceView of={instances}>
        {#snippet children({ rows })}
          <MetricsTable
            label="Instances"
            rows={rows.map((row) => ({ ...row, ...service.instance(row) }))}
            by="instance"
            beside="host"
            link={(row) => requestsOf(`${own} ${text(row, "filter")}`)}
          />
        {/snippet}
      </ResourceView>
    </Panel>
    <Panel title="Callers" about="client-side latency" sql={sql.callers}>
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
    <Panel title="Callees" about="client-side latency" sql={sql.callees}>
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
  </div>
{/if}

<Hints hints={hints.data ?? []} />

<div class="logs">
  <Panel title="Logs" about="the latest lines" sql={logsSql}>
    <ResourceView of={latest}>
      {#snippet children({ entries })}
        {#if entries.length}
          {#key logsSql}<RowList signal={LOGS} {entries} columns={LOGS.columns} filter={logFilter} />{/key}
        {:else}
          <p class="quiet">None in this time range</p>
        {/if}
      {/snippet}
    </ResourceView>
  </Panel>
</div>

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
    flex-wrap: wrap;
    gap: 0 14px;
  }
  .logs p {
    padding: 4px 14px 14px;
  }
  .logs,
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

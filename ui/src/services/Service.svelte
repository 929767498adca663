<!--
  Service page: health and charts of requests, and below them one tab of details. Each tab has its own
  queries, so the page's cost follows what it shows.
-->
<script lang="ts">
  import { processCharts } from "../hosts/usage";
  import UsagePanel from "../hosts/UsagePanel.svelte";
  import { query } from "../shared/api/client";
  import { CONDITIONS } from "../shared/api/conditions";
  import { diagnose, unlisted, type Diagnosis } from "../shared/api/diagnosis";
  import { createResource } from "../shared/api/resource.svelte";
  import { number, text, known, type Row } from "../shared/api/rows";
  import ChartPanel from "../shared/charts/ChartPanel.svelte";
  import { createSource } from "../shared/charts/source.svelte";
  import Health from "../shared/controls/Health.svelte";
  import SegmentedControl from "../shared/controls/SegmentedControl.svelte";
  import { term, withTerm } from "../shared/filter/filter";
  import { hasClientTag, rangeOf, withRatesByTime } from "../shared/filter/statement";
  import Empty from "../shared/page/Empty.svelte";
  import Heading from "../shared/page/Heading.svelte";
  import Panel from "../shared/page/Panel.svelte";
  import ResourceView from "../shared/page/ResourceView.svelte";
  import { clock } from "../shared/state/clock.svelte";
  import { serviceLink, view } from "../shared/state/view.svelte";
  import Findings from "./Findings.svelte";
  import * as service from "./service";
  import { latencyAccuracy, NOTHING } from "./services";
  import ServiceTags from "./ServiceTags.svelte";
  import CallerLatency from "./tabs/CallerLatency.svelte";
  import LatestLogs from "./tabs/LatestLogs.svelte";
  import MetricsTable from "./tabs/MetricsTable.svelte";
  import Network from "./tabs/Network.svelte";
  import SettingHints from "./tabs/SettingHints.svelte";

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

  /** It follows only the first result, so that no zoom or refresh changes the tab. */
  let defaultTab = $state<service.Tab>();
  $effect(() => {
    // A pure client has no endpoints.
    if (timeSeries.data?.isEmpty === false) defaultTab ??= direction ? "dependencies" : "endpoints";
  });
  const tab = $derived(service.parseTab(view.get("tab")) ?? defaultTab ?? "endpoints");
  const logFilter = $derived(withTerm(view.filter, term("service", name)));
  const usage = $derived(
    processCharts({ service: name }, ["host", "pod", "process"], clock.range(view.time)),
  );

  /** The service neither received nor sent any requests. */
  const isSilent = $derived(!hasPending && timeSeries.data?.isEmpty);

  const own = $derived(withTerm(view.filter, term("server", name)));
  const requestsOf = (filter: string) => view.link("/requests", { filter });
  /** Keeps the tab, so that a chain of calls can be followed. */
  const peerLink = (column: string) => (row: Row) => serviceLink(text(row, column), { tab });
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
  <div class="row">
    <Panel>
      <Empty title="No requests for “{name}” in this time range">
        <p><a href={view.link("/services")}>Show all services</a></p>
      </Empty>
    </Panel>
  </div>
  <SettingHints service={name} />
  <div class="row"><Network sql={sql.network} /></div>
  <LatestLogs filter={logFilter} />
{:else}
  <div class="charts">
    <ChartPanel
      title="Requests"
      about="{direction} per second"
      label="Requests per second"
      source={traffic}
      lines={service.lines({ name: "requests/s", of: (row) => known(row, "rate") })}
      query={queries.requests}
    />
    <ChartPanel
      title="Errors"
      about="share of {direction} requests"
      label="Error rate"
      unit="percentunit"
      source={traffic}
      lines={service.lines(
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
      lines={service.lines(
        { name: "p99", of: (row) => known(row, "p99"), color: "--series-4" },
        { name: "p95", of: (row) => known(row, "p95"), color: "--series-1" },
        { name: "p50", of: (row) => known(row, "p50"), color: "--series-3" },
      )}
      query={queries.latency}
    />
    {#if hasPending}
      <ChartPanel
        title="Pending"
        about="requests waiting 10 s or more"
        label="Pending requests"
        source={pending}
        lines={service.lines({ name: "requests", of: (row) => known(row, "waiting"), color: "--warn" })}
        query={queries.pending}
      />
    {/if}
  </div>

  <div class="tabs">
    <SegmentedControl
      label="Details of {name}"
      choices={Object.entries(service.TABS).map(([key, name]) => ({
        name,
        href: view.linkHere({ tab: key }),
        isChosen: key === tab,
      }))}
    />
  </div>
  <div class="details">
    {#if tab === "endpoints"}
      <MetricsTable
        title="Endpoints"
        about={ownSide}
        sql={sql.endpoints}
        by="endpoint"
        beside="beside"
        extend={service.endpointRow}
        link={(row) => requestsOf(`${own} ${text(row, "terms")}`)}
      />
    {:else if tab === "instances"}
      <div class="row">
        <MetricsTable
          title="Instances"
          about={ownSide}
          sql={sql.instances}
          extend={service.instance}
          by="instance"
          beside="host"
          link={(row) => requestsOf(`${own} ${text(row, "filter")}`)}
        />
      </div>
      <div class="charts">
        {#each usage as chart (chart.title)}<UsagePanel {...chart} />{/each}
      </div>
      <SettingHints service={name} />
    {:else if tab === "dependencies"}
      <div class="pairs">
        <MetricsTable
          title="Callers"
          about="client-side latency"
          sql={sql.callers}
          by="caller"
          nothing="No callers in this time range"
          link={peerLink("caller")}
        />
        <MetricsTable
          title="Callees"
          about="client-side latency"
          sql={sql.callees}
          by="callee"
          nothing="No callees in this time range"
          link={peerLink("callee")}
        />
      </div>
      {#if timeSeries.data && !isClientSide}<CallerLatency service={name} />{/if}
    {:else if tab === "network"}
      <Network sql={sql.network} />
    {:else}
      <LatestLogs filter={logFilter} />
    {/if}
  </div>
{/if}

<style>
  nav {
    display: flex;
    flex-wrap: wrap;
    gap: 0 14px;
  }
  .row,
  .tabs {
    margin-bottom: 12px;
  }
  .tabs {
    display: flex;
  }
  /* Otherwise a scrolled page would jump while a tab loads. */
  .details {
    min-height: 360px;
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
</style>

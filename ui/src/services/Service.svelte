<!--
  Service page: health and charts of requests, and below them one tab of details. Each tab has its own
  requests, so the page's cost follows what it shows.
-->
<script lang="ts">
  import { processCharts } from "../hosts/usage";
  import UsagePanel from "../hosts/UsagePanel.svelte";
  import { CONDITIONS } from "../shared/api/conditions";
  import { diagnose, unlisted, type Diagnosis } from "../shared/api/diagnosis";
  import { createResource } from "../shared/api/resource.svelte";
  import ChartPanel from "../shared/charts/ChartPanel.svelte";
  import { createSource } from "../shared/charts/source.svelte";
  import Health from "../shared/controls/Health.svelte";
  import SegmentedControl from "../shared/controls/SegmentedControl.svelte";
  import { term, withTerm } from "../shared/filter/filter";
  import Empty from "../shared/page/Empty.svelte";
  import Heading from "../shared/page/Heading.svelte";
  import Panel from "../shared/page/Panel.svelte";
  import ResourceView from "../shared/page/ResourceView.svelte";
  import { clock } from "../shared/state/clock.svelte";
  import { serviceLink, view } from "../shared/state/view.svelte";
  import Findings from "./Findings.svelte";
  import * as service from "./service";
  import { clientErrors, focusOn, latencyAccuracy, serverErrors } from "./services";
  import ServiceTags from "./ServiceTags.svelte";
  import CallerLatency from "./tabs/CallerLatency.svelte";
  import LatestLogs from "./tabs/LatestLogs.svelte";
  import MetricsTable from "./tabs/MetricsTable.svelte";
  import Network from "./tabs/Network.svelte";
  import SettingHints from "./tabs/SettingHints.svelte";

  const name = view.subject;

  const diagnosis = createResource((signal) => diagnose(view.time, signal, name));

  /** Inbound requests, or outbound requests for a pure client. */
  const traffic = createSource((time, signal) => service.loadTraffic(name, time, view.filter, signal));
  const loaded = $derived(traffic.current.data);
  /** The position of the last point with requests, or -1. */
  const lastActive = $derived(loaded?.points.findLastIndex(({ figures }) => figures.requests > 0) ?? -1);
  /** A pure client has none. */
  const health = $derived.by((): Diagnosis["services"][number] | undefined => {
    // Of several services with this name, the worst is first.
    const listed = diagnosis.data?.services[0];
    if (listed || !diagnosis.data || !loaded || loaded.is_outbound || lastActive < 0) return listed;
    return {
      service: name,
      state: unlisted(diagnosis.data, loaded.points[lastActive + 1]?.time ?? Infinity),
    };
  });
  const direction = $derived(loaded?.is_outbound ? "outbound" : "");
  const ownSide = $derived(`${loaded?.is_client_side && !direction ? "client" : "server"}-side latency`);
  const hasPending = $derived(Boolean(loaded?.pending.length));
  const query = (chart: keyof service.Traffic["charts"]) =>
    loaded && { language: "sql" as const, text: loaded.charts[chart] };
  const pendingLines = ({ pending }: service.Traffic) => ({
    times: pending.map(({ time }) => time),
    series: [{ name: "requests", color: "--warn", values: pending.map((point) => point.pending) }],
  });

  /** It follows only the first result, so that no zoom or refresh changes the tab. */
  let defaultTab = $state<service.Tab>();
  $effect(() => {
    // A pure client has no endpoints.
    if (lastActive >= 0) defaultTab ??= direction ? "dependencies" : "endpoints";
  });
  const tab = $derived(service.parseTab(view.get("tab")) ?? defaultTab ?? "endpoints");
  const logFilter = $derived(withTerm(view.filter, term("service", name)));
  const usage = $derived(
    processCharts({ service: name }, ["host", "pod", "process"], clock.range(view.time)),
  );

  /** The service neither received nor sent any requests. */
  const isSilent = $derived(loaded && !hasPending && lastActive < 0);

  const own = $derived(withTerm(view.filter, term("server", name)));
  const requestsOf = (filter: string) => view.link("/requests", { filter });
  /** Keeps the tab, so that a chain of calls can be followed. */
  const peerLink = (peer: service.Naming) => serviceLink(peer.name, { tab, ...view.keeping() });
  const ownLink = ({ terms }: service.Naming) => requestsOf(`${own} ${terms}`);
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
    <a href={view.link("/incidents", { service: name, ...view.keeping() })}>Incidents</a>
    <a href={view.link("/errors", { filter: own })}>Errors</a>
    <a href={view.link("/logs", { filter: logFilter })}>Logs</a>
    <a href={view.link("/map", focusOn(name, view.filter))}>Map</a>
    <a href={view.link(`/profiles/${encodeURIComponent(name)}`, view.keeping())}>Profile</a>
  </nav>
</Heading>
<ServiceTags service={name} />
<!-- If the charts fail too, their error messages are enough. -->
{#if !traffic.current.failure && (diagnosis.data || diagnosis.failure)}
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
  <div class="row"><Network service={name} /></div>
  <LatestLogs filter={logFilter} />
{:else}
  <div class="charts">
    <ChartPanel
      title="Requests"
      about="{direction} per second"
      label="Requests per second"
      source={traffic}
      lines={service.lines({ name: "requests/s", of: ({ rate }) => rate })}
      query={query("requests")}
    />
    <ChartPanel
      title="Errors"
      about="share of {direction} requests"
      label="Error rate"
      unit="percentunit"
      source={traffic}
      lines={service.lines(
        { name: "server, timeout", of: serverErrors, color: "--bad" },
        { name: "client", of: clientErrors, color: "--warn" },
      )}
      query={query("errors")}
    />
    <ChartPanel
      title="Latency"
      about="{direction} {loaded?.is_client_side ? 'client' : 'server'} side {latencyAccuracy(loaded)}"
      unit="µs"
      source={traffic}
      lines={service.lines(
        { name: "p99", of: (figures) => figures.p99_us, color: "--series-4" },
        { name: "p95", of: (figures) => figures.p95_us, color: "--series-1" },
        { name: "p50", of: (figures) => figures.p50_us, color: "--series-3" },
      )}
      query={query("latency")}
    />
    {#if hasPending}
      <ChartPanel
        title="Pending"
        about="requests waiting 10 s or more"
        label="Pending requests"
        source={traffic}
        lines={pendingLines}
        query={query("pending")}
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
        service={name}
        by="endpoint"
        naming={service.endpointRow}
        link={ownLink}
      />
    {:else if tab === "instances"}
      <div class="row">
        <MetricsTable
          title="Instances"
          about={ownSide}
          service={name}
          by="instance"
          naming={service.instanceRow}
          link={ownLink}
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
          service={name}
          by="caller"
          nothing="No callers in this time range"
          naming={service.peerRow}
          link={peerLink}
        />
        <MetricsTable
          title="Callees"
          about="client-side latency"
          service={name}
          by="callee"
          nothing="No callees in this time range"
          naming={service.peerRow}
          link={peerLink}
        />
      </div>
      {#if loaded && !loaded.is_client_side}<CallerLatency service={name} />{/if}
    {:else if tab === "network"}
      <Network service={name} />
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

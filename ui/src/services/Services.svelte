<!-- Landing page: what is wrong and why, then all services with their health and figures, worst first. -->
<script lang="ts">
  import { query } from "../shared/api/client";
  import { CONDITIONS, type Condition } from "../shared/api/conditions";
  import { diagnose, formerCalls, unlisted } from "../shared/api/diagnosis";
  import { createResource } from "../shared/api/resource.svelte";
  import Sparkline from "../shared/charts/Sparkline.svelte";
  import Health from "../shared/controls/Health.svelte";
  import type { Column } from "../shared/controls/table";
  import Table from "../shared/controls/Table.svelte";
  import ScannedPart, { partFinder } from "../shared/filter/ScannedPart.svelte";
  import { amount, duration, percent } from "../shared/format";
  import Empty from "../shared/page/Empty.svelte";
  import Heading from "../shared/page/Heading.svelte";
  import Panel from "../shared/page/Panel.svelte";
  import ResourceView from "../shared/page/ResourceView.svelte";
  import { clock } from "../shared/state/clock.svelte";
  import type { Time } from "../shared/state/url";
  import { serviceLink, view } from "../shared/state/view.svelte";
  import Findings from "./Findings.svelte";
  import { callersHeading, findingsAbout, latencyAccuracy, loadServices, type Service } from "./services";

  const found = createResource<{ active: Service[]; part?: Time }>(async (signal, early) => {
    const { time, filter } = view;
    const run = (sql: string) => query(sql, signal);
    const part = await partFinder(run)({ time, filter });
    const read = { time: part ?? time, filter };
    const range = clock.settled(read.time);
    return { part, ...(await loadServices(run, read, range, (active) => early({ active, part }))) };
  });

  const diagnosis = createResource(async (signal) => {
    const { time, filter } = view;
    const result = await diagnose(time, signal);
    return { ...result, former: await formerCalls(result, ["down", "no_data"], filter, signal) };
  });

  /** `condition` is undefined while the diagnosis is missing. A lower `rank` is worse. */
  type Listed = Service & { condition?: Condition; reason?: string; rank: number };

  /** Adds each service's health, and the services that are gone. */
  function withHealth(active: Service[]): Listed[] {
    const { services = [], former = [] } = diagnosis.data ?? {};
    const health = new Map(services.map((it, at) => [it.service, { ...it, at }]));
    const gone = [...Map.groupBy(former, ({ server }) => `${server}`)]
      .filter(([name]) => !active.some((service) => service.name === name))
      .map(([name, calls]) =>
        withoutRequests(
          name,
          calls.map(({ client }) => `${client}`),
        ),
      );
    return [...active, ...gone].map((service) => {
      const usual = diagnosis.data && unlisted(diagnosis.data, service.lastRequest);
      const { state = usual, reason, at } = health.get(service.name) ?? {};
      const rank = state === "healthy" ? services.length + 1 : (at ?? services.length);
      return { ...service, condition: state, reason, rank };
    });
  }

  const withoutRequests = (name: string, callers: string[]): Service => ({
    ...{ name, kind: "", protocols: "", instances: 0, rate: 0, errors: 0, serverErrors: 0, state: "fine" },
    ...{ hasPending: false, lastRequest: 0, p50: null, p95: null, timeSeries: [] },
    callers: callers.slice(0, 3),
    callersCount: callers.length,
  });

  const TONES = { failing: "bad", errors: "warn", fine: "quiet", unknown: "quiet" };

  // Sort by the displayed precision, so that tiny changes do not reorder rows.
  const steady = (value: number | null) => (value === null ? null : Number(value.toPrecision(3)));

  const columns: Column<Listed>[] = $derived([
    { key: "name", name: "Service", by: (row) => row.name },
    { key: "health", name: "Health", by: (row) => row.rank },
    { key: "protocol", name: "Protocol", class: "roomy", by: (row) => row.protocols },
    { key: "course", name: "", class: "roomy" },
    { key: "rate", name: "Requests/s", class: "number roomy", by: (row) => steady(row.rate) },
    { key: "errors", name: "Errors", class: "number", by: (row) => steady(row.errors) },
    {
      key: "p50",
      name: "p50",
      class: "number roomy",
      title: `Median latency ${latencyAccuracy(view.filter)}`,
      by: (row) => steady(row.p50),
    },
    {
      key: "p95",
      name: "p95",
      class: "number",
      title: `95th percentile latency ${latencyAccuracy(view.filter)}`,
      by: (row) => steady(row.p95),
    },
    {
      key: "callers",
      ...callersHeading(view.time, view.filter, found.data?.active ?? []),
      class: "roomy",
      by: (row) => -row.callersCount,
    },
  ]);
</script>

<Heading title="Services" />
<!-- If the list fails too, one error message is enough. -->
{#if !found.failure && (diagnosis.data || diagnosis.failure)}
  <ResourceView of={diagnosis}>
    {#snippet children({ findings })}
      {const shown = $derived(
        view.filter && !found.data?.part
          ? findingsAbout(findings, withHealth(found.data?.active ?? []))
          : findings,
      )}
      <Findings findings={shown} />
      {#if found.data && shown.length < findings.length}
        <p class="quiet">
          <a href={view.link("/incidents")}>Problems outside this filter: {findings.length - shown.length}</a>
        </p>
      {/if}
    {/snippet}
  </ResourceView>
{/if}
<ResourceView of={found}>
  {#snippet children({ active, part })}
    {const all = $derived(withHealth(active))}
    <ScannedPart {part} />
    {#if all.length === 0}
      <Panel>
        <Empty title="No requests in this {part ? 'part of the ' : ''}time range">
          <p>
            Services appear a few seconds after their first request.
            <a href={view.link("/add-data")}>Add data</a>
          </p>
        </Empty>
      </Panel>
    {:else}
      <nav class="states" aria-label="Service health">
        {#each Object.entries(CONDITIONS) as [state, { name, light, about }] (state)}
          {const count = $derived(all.filter(({ condition }) => condition === state).length)}
          {const isChosen = $derived(view.get("state") === state)}
          {#if count || isChosen}
            <a
              title={about}
              href={view.linkHere({ state: isChosen ? undefined : state })}
              aria-current={isChosen ? "true" : undefined}
            >
              <Health state={light} words="" />
              <b>{count}</b>
              {name}
            </a>
          {/if}
        {/each}
      </nav>
      <Panel>
        <Table
          label="Services"
          {columns}
          rows={all.filter((service) => !view.get("state") || service.condition === view.get("state"))}
          key={(service) => `${service.kind}/${service.name}`}
          order="health"
        >
          {#snippet row(service)}
            {const condition = $derived(service.condition && CONDITIONS[service.condition])}
            <th scope="row">
              <span class="name">
                <Health state={condition?.light ?? "unknown"} words="" />
                <a href={serviceLink(service.name)}>{service.name || "(unknown)"}</a>
                {#if service.instances > 1}<span class="quiet">×{service.instances}</span>{/if}
                {#if service.hasPending}
                  <span class="warn" title="Requests waited for a response for 10 s or more">pending</span>
                {/if}
              </span>
            </th>
            <td class={TONES[condition?.light ?? "unknown"]} title={service.reason}>{condition?.name}</td>
            <td class="roomy quiet">{service.protocols}</td>
            <td class="roomy"><Sparkline values={service.timeSeries} /></td>
            <td class="number roomy">{amount(service.rate)}</td>
            <td class={["number", { failing: "bad", errors: "warn", fine: "" }[service.state]]}>
              {service.errors ? percent(service.errors) : service.rate ? "0" : "–"}
            </td>
            <td class="number roomy">{duration(service.p50)}</td>
            <td class="number">{duration(service.p95)}</td>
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
    min-height: 33px;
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

<!-- Landing page: what is wrong and why, then all services with their health and figures, worst first. -->
<script lang="ts">
  import { CONDITIONS, type Condition } from "../shared/api/conditions";
  import { diagnose, formerCalls, unlisted } from "../shared/api/diagnosis";
  import { createResource } from "../shared/api/resource.svelte";
  import Sparkline from "../shared/charts/Sparkline.svelte";
  import Health from "../shared/controls/Health.svelte";
  import type { Column } from "../shared/controls/table";
  import Table from "../shared/controls/Table.svelte";
  import ScannedPart, { readsAll } from "../shared/filter/ScannedPart.svelte";
  import { amount, duration, percent } from "../shared/format";
  import Empty from "../shared/page/Empty.svelte";
  import Heading from "../shared/page/Heading.svelte";
  import Panel from "../shared/page/Panel.svelte";
  import ResourceView from "../shared/page/ResourceView.svelte";
  import { serviceLink, view } from "../shared/state/view.svelte";
  import Findings from "./Findings.svelte";
  import {
    errorShare,
    findingsAbout,
    latencyAccuracy,
    loadServices,
    NO_REQUESTS,
    stateOf,
    type Service,
  } from "./services";

  const found = createResource((signal) => loadServices(view.time, view.filter, signal, !readsAll()));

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
    const gone = [...Map.groupBy(former, ({ server }) => server)]
      .filter(([name]) => !active.some((service) => service.name === name))
      .map(([name, calls]) =>
        withoutRequests(
          name,
          calls.map(({ client }) => client),
        ),
      );
    return [...active, ...gone].map((service) => {
      const usual = diagnosis.data && unlisted(diagnosis.data, service.last_minute + 59);
      const { state = usual, reason, at } = health.get(service.name) ?? {};
      const rank = state === "healthy" ? services.length + 1 : (at ?? services.length);
      return { ...service, condition: state, reason, rank };
    });
  }

  const withoutRequests = (name: string, callers: string[]): Service => ({
    ...{
      name,
      figures: NO_REQUESTS,
      protocols: [],
      instances: 0,
      has_pending: false,
      last_minute: 0,
      rates: [],
    },
    callers: callers.slice(0, 3),
    callers_count: callers.length,
  });

  const TONES = { failing: "bad", errors: "warn", fine: "quiet", unknown: "quiet" };

  // Sort by the displayed precision, so that tiny changes do not reorder rows.
  const steady = (value: number | null = null) => (value === null ? null : Number(value.toPrecision(3)));

  const columns: Column<Listed>[] = $derived([
    { key: "name", name: "Service", by: (row) => row.name },
    { key: "health", name: "Health", by: (row) => row.rank },
    { key: "protocol", name: "Protocol", class: "roomy", by: (row) => row.protocols.join() },
    { key: "course", name: "", class: "roomy" },
    { key: "rate", name: "Requests/s", class: "number roomy", by: (row) => steady(row.figures.rate) },
    { key: "errors", name: "Errors", class: "number", by: (row) => steady(errorShare(row.figures)) },
    {
      key: "p50",
      name: "p50",
      class: "number roomy",
      title: `Median latency ${latencyAccuracy(found.data)}`,
      by: (row) => steady(row.figures.p50_us),
    },
    {
      key: "p95",
      name: "p95",
      class: "number",
      title: `95th percentile latency ${latencyAccuracy(found.data)}`,
      by: (row) => steady(row.figures.p95_us),
    },
    {
      key: "callers",
      name: found.data?.callers_seconds ? "Callers (last hour)" : "Callers",
      class: "roomy",
      by: (row) => -row.callers_count,
    },
  ]);
</script>

<Heading title="Services" />
<!-- If the list fails too, one error message is enough. -->
{#if !found.failure && (diagnosis.data || diagnosis.failure)}
  <ResourceView of={diagnosis}>
    {#snippet children({ findings })}
      {const shown = $derived(
        view.filter && !found.data?.part_seconds
          ? findingsAbout(findings, withHealth(found.data?.services ?? []))
          : findings,
      )}
      <Findings findings={shown} />
      {#if found.data && shown.length < findings.length}
        <p class="quiet">
          Problems outside this filter: {findings.length - shown.length}.
          <a href={view.link("/incidents", view.keeping())}>All incidents</a>
        </p>
      {/if}
    {/snippet}
  </ResourceView>
{/if}
<ResourceView of={found}>
  {#snippet children({ services, part_seconds })}
    {const all = $derived(withHealth(services))}
    <ScannedPart seconds={part_seconds} />
    {#if all.length === 0}
      <Panel>
        <Empty title="No requests in this {part_seconds ? 'part of the ' : ''}time range">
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
              data-count={isChosen ? undefined : count}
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
          key={(service) => service.name}
          order="health"
        >
          {#snippet row(service)}
            {const condition = $derived(service.condition && CONDITIONS[service.condition])}
            {const { figures } = $derived(service)}
            <th scope="row">
              <span class="name">
                <Health state={condition?.light ?? "unknown"} words="" />
                <a href={serviceLink(service.name, view.keeping("filter"))}>{service.name || "(unknown)"}</a>
                {#if service.instances > 1}<span class="quiet">×{service.instances}</span>{/if}
                {#if service.has_pending}
                  <span class="warn" title="Requests waited for a response for 10 s or more">pending</span>
                {/if}
              </span>
            </th>
            <td class={TONES[condition?.light ?? "unknown"]} title={service.reason}>{condition?.name}</td>
            <td class="roomy quiet">{service.protocols.join(", ")}</td>
            <td class="roomy"><Sparkline values={service.rates} /></td>
            <td class="number roomy">{amount(figures.rate)}</td>
            <td class={["number", { failing: "bad", errors: "warn", fine: "" }[stateOf(figures)]]}>
              {errorShare(figures) ? percent(errorShare(figures)) : figures.rate ? "0" : "–"}
            </td>
            <td class="number roomy">{duration(figures.p50_us ?? null)}</td>
            <td class="number">{duration(figures.p95_us ?? null)}</td>
            <td class="roomy callers">
              {#each service.callers as caller, at (caller)}
                {at ? ", " : ""}<a href={serviceLink(caller, view.keeping())} title={caller}>{caller}</a>
              {/each}
              {#if service.callers_count > service.callers.length}
                <span class="quiet">+{service.callers_count - service.callers.length}</span>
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
    overflow: hidden;
    width: 30%;
    min-width: 14ch;
    max-width: 0;
    text-overflow: ellipsis;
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

<!-- The objectives, with their error budgets and burn rates. -->
<script lang="ts">
  import { get } from "../../shared/api/client";
  import { createResource } from "../../shared/api/resource.svelte";
  import { session } from "../../shared/api/session.svelte";
  import type { Schema } from "../../shared/api/types";
  import Table from "../../shared/controls/Table.svelte";
  import { amount, DASH, duration } from "../../shared/format";
  import Empty from "../../shared/page/Empty.svelte";
  import Heading from "../../shared/page/Heading.svelte";
  import Panel from "../../shared/page/Panel.svelte";
  import ResourceView from "../../shared/page/ResourceView.svelte";
  import { serviceLink, view } from "../../shared/state/view.svelte";

  /** The rate at which the slower of the two alerts fires. */
  const BURN_RATE_ALERT = 6;

  // A month of every service is too much to read every few seconds, and changes little.
  const found = createResource((signal) => get<Schema["Objectives"]>("/v1/objectives", signal), {
    live: false,
  });

  const inPercent = (share: number) => `${Math.round(share * 1e8) / 1e6}`;
  const editLink = (
    { service, endpoint, method, latency_ms, target, window_days }: Schema["Objective"],
    isOwn: boolean,
  ) =>
    view.link("/slos/edit", {
      ...{
        service,
        endpoint,
        method,
        latency: `${latency_ms ?? ""}`,
        target: inPercent(target),
        days: `${window_days}`,
      },
      saved: isOwn ? `${target} ${window_days}` : undefined,
    });
</script>

{#snippet burn(rate: number | null | undefined)}
  <td class={["number", "roomy", { bad: (rate ?? 0) >= BURN_RATE_ALERT }]}>{rate?.toFixed(1) ?? DASH}</td>
{/snippet}

<Heading title="SLOs">
  {#if session.may("editor")}<a class="button" href={view.link("/slos/edit")}>New objective</a>{/if}
</Heading>
<ResourceView of={found}>
  {#snippet children(data)}
    <p class="quiet default">
      By default, {inPercent(data.default.target)} % of every service's requests must succeed, over {data
        .default.window_days} days.
      {#if session.may("editor")}
        <a href={`${editLink(data.default, true)}&default=true`}>Change the default</a>
      {/if}
    </p>
    <Panel>
      {#if data.objectives.length}
        <Table
          label="Objectives"
          rows={data.objectives}
          key={({ objective: it }) => JSON.stringify([it.service, it.endpoint, it.method, it.latency_ms])}
          columns={[
            { key: "service", name: "Service", by: (it) => it.objective.service },
            { key: "objective", name: "Objective", by: (it) => Number(it.is_default) },
            { key: "bad", name: "Bad requests", class: "number roomy", by: (it) => it.bad },
            { key: "budget", name: "Budget left", class: "number", by: (it) => it.budget_left ?? null },
            {
              key: "hour",
              name: "Burn rate 1 h",
              class: "number roomy",
              by: (it) => it.burn_rate_1h ?? null,
              title: "At 1, the budget lasts exactly its window",
            },
            { key: "hours", name: "6 h", class: "number roomy", by: (it) => it.burn_rate_6h ?? null },
          ]}
        >
          {#snippet row({ objective, is_default, requests, bad, budget_left, burn_rate_1h, burn_rate_6h })}
            {const { service, endpoint, method, latency_ms, target, window_days } = $derived(objective)}
            <th scope="row">
              <a href={serviceLink(service)}>{service}</a> <span class="quiet">{method} {endpoint}</span>
            </th>
            <td>
              <a href={editLink(objective, !is_default)}>
                {inPercent(target)} % {latency_ms ? `within ${duration(1_000 * latency_ms)}` : "succeed"}
              </a>
              <span class="quiet roomy">{window_days} days{is_default ? ", default" : ""}</span>
            </td>
            <td class="number roomy">{amount(bad)} <span class="quiet">of {amount(requests)}</span></td>
            <td class={["number", { bad: (budget_left ?? 0) < 0 }]}>
              {typeof budget_left === "number" ? `${Math.floor(Number(inPercent(budget_left)))} %` : DASH}
            </td>
            {@render burn(burn_rate_1h)}
            {@render burn(burn_rate_6h)}
          {/snippet}
        </Table>
      {:else}
        <Empty title="No service has had requests">
          <p>A service appears when the minute of its first request has ended.</p>
        </Empty>
      {/if}
    </Panel>
  {/snippet}
</ResourceView>

<style>
  .default {
    margin-bottom: 12px;
  }
  .default a {
    text-decoration: underline;
  }
</style>

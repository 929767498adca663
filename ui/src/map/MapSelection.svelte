<!-- Details of the selected map box: metrics over time, callers and callees. -->
<script lang="ts">
  import { lines, loadTraffic } from "../services/service";
  import { errorShare, focusOn } from "../services/services";
  import { createResource } from "../shared/api/resource.svelte";
  import Chart from "../shared/charts/Chart.svelte";
  import { term } from "../shared/filter/filter";
  import { amount, duration, percent } from "../shared/format";
  import Panel from "../shared/page/Panel.svelte";
  import ResourceView from "../shared/page/ResourceView.svelte";
  import type { Time } from "../shared/state/url";
  import { serviceLink, view } from "../shared/state/view.svelte";
  import { UNNAMED, type Call } from "./map";

  interface Props {
    group: string;
    time: Time;
    name: string;
    calls: Call[];
    close: string;
  }
  let { group, time, name, calls, close }: Props = $props();

  const traffic = createResource((signal) =>
    loadTraffic(name === UNNAMED ? "" : name, time, view.filter, signal, { group }),
  );

  const isService = $derived(group === "service");
  const sides = $derived([
    { title: "Callers", calls: calls.filter((call) => call.server === name), other: "client" as const },
    { title: "Callees", calls: calls.filter((call) => call.client === name), other: "server" as const },
  ]);
  const inside = $derived(
    view.link("/map", { filter: `${view.filter} ${term(group, name)}`.trim(), group: "service" }),
  );
</script>

<aside aria-label={name}>
  <Panel>
    <div class="head">
      <h2>{name}</h2>
      <a href={close} aria-label="Close">✕</a>
    </div>
    <p class="links">
      {#if name === UNNAMED}
        <span class="quiet">
          {isService
            ? "Requests whose sender or receiver is unknown"
            : `Services without a value for ${group}`}
        </span>
      {:else if isService}
        <a href={serviceLink(name, view.keeping("filter"))}>Service details</a>
        <a href={view.link("/map", focusOn(name, view.filter, view.get("focus")))}>
          Focus on its neighbors
        </a>
      {:else}
        <a href={inside}>Show services</a>
      {/if}
    </p>
    <ResourceView of={traffic}>
      {#snippet children(loaded)}
        {const rateName = $derived(loaded.is_outbound ? "outbound requests/s" : "requests/s")}
        {const latencyName = $derived(`p95 latency, ${loaded.is_client_side ? "client" : "server"} side`)}
        <Chart
          label="Requests per second"
          height={96}
          {...lines({ name: rateName, of: ({ rate }) => rate })(loaded)}
          format={amount}
        />
        <Chart
          label="Errors"
          height={96}
          {...lines({ name: "errors", of: errorShare, color: "--bad" })(loaded)}
          format={percent}
        />
        <Chart
          label="Latency"
          height={96}
          {...lines({ name: latencyName, of: (figures) => figures.p95_us })(loaded)}
          format={duration}
        />
      {/snippet}
    </ResourceView>
    {#each sides as { title, calls, other } (title)}
      {#if calls.length}
        <h3>{title}</h3>
        <ul>
          {#each calls.slice(0, 12) as call (call[other])}
            <li>
              <a href={view.linkHere({ selected: call[other] })}>{call[other]}</a>
              <span class={{ failing: "bad", errors: "warn", fine: "quiet" }[call.state]}>
                {amount(call.rate)}/s · {duration(call.delay)}{call.errors >= 0.0001
                  ? ` · ${percent(call.errors)}`
                  : ""}
              </span>
            </li>
          {/each}
          {#if calls.length > 12}<li class="quiet">and {calls.length - 12} more</li>{/if}
        </ul>
      {/if}
    {/each}
  </Panel>
</aside>

<style>
  aside {
    flex: 0 0 340px;
    min-width: 0;
  }
  .head {
    display: flex;
    justify-content: space-between;
    gap: 12px;
    padding: 12px 14px 2px;
    overflow-wrap: anywhere;
  }
  h2 {
    font-size: 16px;
  }
  .head a {
    color: var(--quiet);
  }
  .links {
    display: flex;
    gap: 14px;
    padding: 0 14px 10px;
  }
  h3 {
    padding: 4px 14px;
    color: var(--quiet);
    font-size: 12.5px;
    font-weight: 500;
  }
  ul {
    margin: 0 0 10px;
    padding: 0 14px;
    list-style: none;
  }
  li {
    display: flex;
    justify-content: space-between;
    gap: 12px;
    padding: 3px 0;
  }
  li a {
    overflow: hidden;
    color: var(--text);
    text-overflow: ellipsis;
    white-space: nowrap;
  }
  li span {
    white-space: nowrap;
  }
  @media (max-width: 900px) {
    aside {
      flex-basis: auto;
    }
  }
</style>

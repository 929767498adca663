<!-- Overview page: the health of each service over the time range, with its deployments. -->
<script lang="ts">
  import { CONDITIONS } from "../shared/api/conditions";
  import { createResource } from "../shared/api/resource.svelte";
  import Table from "../shared/controls/Table.svelte";
  import { DASH, dateTime, percent } from "../shared/format";
  import Empty from "../shared/page/Empty.svelte";
  import Heading from "../shared/page/Heading.svelte";
  import Panel from "../shared/page/Panel.svelte";
  import ResourceView from "../shared/page/ResourceView.svelte";
  import { clock } from "../shared/state/clock.svelte";
  import { preferences } from "../shared/state/preferences.svelte";
  import { serviceLink, view } from "../shared/state/view.svelte";
  import IncidentList from "./IncidentList.svelte";
  import { activeServices, histories, incidentLink, incidents, type Range } from "./incidents";
  import Unchecked from "./Unchecked.svelte";

  const LISTED_MAX = 5;

  const found = createResource(async (signal) => {
    const { time, filter } = view;
    const range = clock.range(time);
    const [services, all] = await Promise.all([
      activeServices(time, filter, signal),
      incidents(range, signal),
    ]);
    const active = new Map(services.services.map(({ name, periods }) => [name, periods]));
    const rows = histories(active, all, range, Boolean(filter));
    const shown = new Set(rows.flatMap(({ episodes }) => episodes.map(({ incident }) => incident)));
    const listed = all.incidents.filter((incident) => shown.has(incident));
    // Before the first request, as before the installation, there was nothing to check.
    const first = Math.min(...services.services.map(({ periods }) => periods[0]?.from ?? Infinity));
    const unchecked = all.unchecked.filter(({ to }) => to > first);
    return { range, rows, listed, unchecked, notes: [...services.notes, ...all.notes] };
  });

  const isChecked = (active: Range[], unchecked: Range[]) =>
    active.some(({ from, to }) => !unchecked.some((gap) => gap.from <= from && to <= gap.to));
  const at = (seconds: number) => dateTime(seconds, preferences.zone);
</script>

<Heading title="Overview" />
<ResourceView of={found}>
  {#snippet children({ range, rows, listed, unchecked })}
    {const share = $derived((time: number) =>
      Math.min(Math.max((100 * (time - range.from)) / (range.to - range.from), 0), 100),
    )}
    {const left = $derived(({ from }: Range) => `${share(from)}%`)}
    {const width = $derived(({ from, to }: Range) => `${share(to) - share(from)}%`)}
    <div class="overview">
      {#if listed.length}
        <Panel
          title="Incidents"
          about={`${listed.filter(({ end }) => !end).length} open, ${listed.length} in this time range`}
        >
          <IncidentList incidents={listed.slice(0, LISTED_MAX)} />
          {#if listed.length > LISTED_MAX}<p class="all">
              <a href={view.link("/incidents")}>All incidents</a>
            </p>{/if}
        </Panel>
      {/if}
      <Panel title="Health" about="{at(range.from)} to {at(range.to)}">
        {#if rows.length}
          <Table
            label="Health"
            {rows}
            key={(row) => row.service}
            columns={[
              { key: "service", name: "Service", by: (row) => row.service },
              { key: "history", name: "History" },
              { key: "unhealthy", name: "Unhealthy", class: "number roomy", by: (row) => row.unhealthy },
            ]}
          >
            {#snippet row({ service, active, episodes, deployments, unhealthy })}
              <th scope="row"><a href={serviceLink(service)}>{service || "(unknown)"}</a></th>
              <td class="history">
                <div class="strip">
                  {#each active as period (period.from)}
                    <i class="fine" style:left={left(period)} style:width={width(period)}></i>
                  {/each}
                  {#each unchecked as period (period.from)}
                    <i class="unchecked" style:left={left(period)} style:width={width(period)}></i>
                  {/each}
                  {#each episodes as episode, index (index)}
                    {const { name, light } = $derived(CONDITIONS[episode.state])}
                    {const label = $derived(
                      `${name} from ${at(episode.from)}: ${episode.incident.finding.summary}`,
                    )}
                    <a
                      class={light}
                      href={incidentLink(episode.incident.id)}
                      title={label}
                      aria-label={label}
                      style:left={left(episode)}
                      style:width={width(episode)}
                    ></a>
                  {/each}
                  {#each deployments as { time, text } (time)}
                    {const label = $derived(`${service} ${text} at ${at(time)}`)}
                    <i
                      class="deployment"
                      role="img"
                      title={label}
                      aria-label={label}
                      style:left="{share(time)}%"
                    ></i>
                  {/each}
                </div>
              </td>
              <td class="number roomy">
                {unhealthy ? percent(unhealthy) : isChecked(active, unchecked) ? "0" : DASH}
              </td>
            {/snippet}
          </Table>
          <p class="legend quiet">
            <span><i class="fine"></i>healthy</span>
            <span><i class="errors"></i>slow, behind or at risk</span>
            <span><i class="failing"></i>failing or down</span>
            <span><i class="idle"></i>no requests</span>
            <span><i class="unchecked"></i>not checked</span>
            <span><i class="deployment"></i>deployment</span>
          </p>
        {:else}
          <Empty title="No requests in this time range">
            <p><a href={view.link("/add-data")}>Add data</a></p>
          </Empty>
        {/if}
      </Panel>
    </div>
    <Unchecked periods={unchecked} />
  {/snippet}
</ResourceView>

<style>
  .overview {
    display: grid;
    grid-template-columns: minmax(0, 1fr);
    gap: var(--gap);
  }
  .all {
    padding: 0 14px 12px;
  }
  .history {
    width: 100%;
    min-width: 140px;
  }
  .strip {
    position: relative;
    height: 14px;
  }
  .strip > * {
    position: absolute;
    height: 100%;
    border-radius: 2px;
  }
  /* A short incident in a long range must still be seen and clicked. */
  .strip a {
    min-width: 4px;
    max-width: 100%;
  }
  .strip,
  .idle {
    box-shadow: inset 0 0 0 1px var(--line);
  }
  .fine {
    background: color-mix(in srgb, var(--good) 22%, var(--surface));
  }
  .errors {
    background: var(--warn-fill);
  }
  .failing {
    background: var(--bad);
  }
  .unchecked {
    background: repeating-linear-gradient(135deg, var(--line) 0 2px, var(--surface) 2px 6px);
  }
  .deployment,
  .legend .deployment {
    width: 3px;
    outline: 1px solid var(--surface);
    background: var(--accent);
  }
  .legend {
    display: flex;
    flex-wrap: wrap;
    gap: 4px 16px;
    padding: 10px 14px 12px;
    font-size: 13px;
  }
  .legend i {
    display: inline-block;
    width: 14px;
    height: 10px;
    margin-right: 6px;
    border-radius: 2px;
  }
</style>

<!-- One incident: its cause, where the time went, the evidence, and its impact. -->
<script lang="ts">
  import { post } from "../shared/api/client";
  import { CONDITIONS } from "../shared/api/conditions";
  import { createResource } from "../shared/api/resource.svelte";
  import type { Schema } from "../shared/api/types";
  import Chart from "../shared/charts/Chart.svelte";
  import FormDialog from "../shared/controls/FormDialog.svelte";
  import Health from "../shared/controls/Health.svelte";
  import Sentence from "../shared/controls/Sentence.svelte";
  import Table from "../shared/controls/Table.svelte";
  import { amount, dateTime, duration, longDuration, percent } from "../shared/format";
  import Heading from "../shared/page/Heading.svelte";
  import Panel from "../shared/page/Panel.svelte";
  import ResourceView from "../shared/page/ResourceView.svelte";
  import { BASE } from "../shared/state/base";
  import { clock } from "../shared/state/clock.svelte";
  import { preferences } from "../shared/state/preferences.svelte";
  import { timeParameters } from "../shared/state/url";
  import { view } from "../shared/state/view.svelte";
  import { incident, incidentLink, status, type Incident } from "./incidents";

  let { id }: { id: string } = $props();

  const UNITS = {
    number: "short",
    per_second: "cps",
    ratio: "percentunit",
    microseconds: "µs",
    bytes: "bytes",
  };
  /** How much of the time around an incident its links show. */
  const CONTEXT_SECONDS = 600;

  const found = createResource((signal) => incident(id, signal));
  const at = (seconds: number) => dateTime(seconds, preferences.zone);

  function serviceLink({ start, end }: Incident, name: string): string {
    const range = {
      from: start - CONTEXT_SECONDS,
      to: Math.min((end ?? Infinity) + CONTEXT_SECONDS, clock.now()),
    };
    return view.link(`/service/${encodeURIComponent(name)}`, timeParameters(range));
  }

  /** What happened, the oldest first. */
  const events = ({ updates, alerts }: Incident) =>
    [
      ...updates.map(({ time, summary }, at) => ({ time, what: at ? "Updated" : "Detected", summary })),
      ...alerts.map(({ time, rule, summary }) => ({ time, what: `${rule} fired`, summary })),
    ].sort((a, b) => a.time - b.time);

  async function accept() {
    const { summary, warnings } = await post<Schema["AlertChangeResponse"]>("/v1/incidents", { id });
    return [...summary, ...warnings.map((text) => `warning: ${text}`)];
  }
</script>

<Heading title="Incident">
  {#if found.data && !found.data.end}
    <FormDialog name="Accept" title="Accept as the new normal" submit={accept}>
      <p>This ends the incident, and its services are compared with their present figures from now on.</p>
    </FormDialog>
  {/if}
</Heading>
<ResourceView of={found}>
  {#snippet children(data)}
    {const { start, end, finding, impact, continued_in } = $derived(data)}
    {const added = $derived(finding.added_time.reduce((sum, { micros }) => sum + micros, 0))}
    <div class="incident">
      <Panel>
        <header>
          <h2><Sentence text={finding.summary} /></h2>
          <p class="quiet">
            <Health state={end ? "unknown" : CONDITIONS[finding.state].light} words="" />
            <span role="status" aria-label="Status">{status(data)}</span>
            · {at(start)}{#if end}&nbsp;to {at(end)}{/if} · {longDuration((end ?? clock.now()) - start)}
            {#if continued_in}· <a href={incidentLink(continued_in)}>Another incident explains it</a>{/if}
          </p>
        </header>
      </Panel>

      {#if added}
        <Panel title="Where the time went" about="{duration(added)} more per request to {finding.service}">
          <dl>
            {#each finding.added_time as { name, micros } (name)}
              <dt>{name}</dt>
              <dd>
                <span
                  class={["bar", { unexplained: name === "unexplained" }]}
                  style:width="{(70 * micros) / added}%"
                ></span>
                {duration(micros)} <span class="quiet">{percent(micros / added)}</span>
              </dd>
            {/each}
          </dl>
        </Panel>
      {/if}

      <Panel title="Evidence" about="the strongest first">
        <ul class="evidence" aria-label="Evidence for {finding.service}">
          {#each finding.evidence as { text, link, chart }, index (index)}
            <li class={{ wide: !chart }}>
              <a href={BASE + link}><Sentence {text} /></a>
              {#if chart}
                {const { name, times, values, unit, limit } = $derived(chart)}
                <Chart
                  label="{name}: {text}"
                  {times}
                  series={[{ name, values }]}
                  unit={UNITS[unit]}
                  height={90}
                  within={{ from: times[0]!, to: times.at(-1)! }}
                  marked={{ from: start, to: end ?? times.at(-1)! }}
                  thresholds={limit ? [{ value: limit }] : []}
                  max={limit ? 1.05 * limit : undefined}
                  reducers={["max"]}
                />
              {/if}
            </li>
          {/each}
        </ul>
      </Panel>

      <Panel title="Impact">
        <Table
          label="Impact"
          rows={impact}
          key={(it) => it.service}
          columns={[
            { key: "service", name: "Service", by: (it) => it.service },
            { key: "state", name: "State" },
            { key: "requests", name: "Requests", class: "number roomy", by: (it) => it.requests },
            { key: "failed", name: "Failed", class: "number", by: (it) => it.failed },
            { key: "reason", name: "Latest figures", class: "roomy" },
          ]}
        >
          {#snippet row(it)}
            <th scope="row"><a href={serviceLink(data, it.service)}>{it.service}</a></th>
            <td>{CONDITIONS[it.state].name} for {longDuration((it.end ?? clock.now()) - it.start)}</td>
            <td class="number roomy">{amount(it.requests)}</td>
            <td class="number">{amount(it.failed)}</td>
            <td class="roomy reason"><Sentence text={it.reason} /></td>
          {/snippet}
        </Table>
      </Panel>

      <Panel title="Timeline">
        <ul class="events">
          {#each events(data) as { time, what, summary }, index (index)}
            <li><span class="quiet">{at(time)}</span> <b>{what}</b> <Sentence text={summary} /></li>
          {/each}
          {#if end}<li><span class="quiet">{at(end)}</span> <b>Ended</b></li>{/if}
        </ul>
      </Panel>
    </div>
  {/snippet}
</ResourceView>

<style>
  .incident {
    display: grid;
    grid-template-columns: minmax(0, 1fr);
    gap: var(--gap);
    overflow-wrap: anywhere;
  }
  header {
    padding: 14px;
  }
  h2 {
    max-width: 110ch;
    margin-bottom: 6px;
    font-size: 16px;
    font-weight: 550;
  }
  header a {
    text-decoration: underline;
  }
  dl {
    display: grid;
    grid-template-columns: fit-content(40%) 1fr;
    gap: 6px 14px;
    margin: 0;
    padding: 4px 14px 14px;
  }
  dd {
    display: flex;
    gap: 8px;
    align-items: center;
    margin: 0;
    white-space: nowrap;
  }
  .bar {
    height: 12px;
    border-radius: 2px;
    background: var(--series-1);
  }
  .unexplained {
    background: var(--line-strong);
  }
  ul {
    margin: 0;
    padding: 4px 14px 14px;
    list-style: none;
  }
  .evidence {
    display: grid;
    grid-template-columns: repeat(auto-fill, minmax(min(340px, 100%), 1fr));
    gap: 10px 24px;
  }
  .evidence li {
    display: flex;
    flex-direction: column;
    justify-content: space-between;
    min-width: 0;
  }
  .wide {
    grid-column: 1 / -1;
  }
  .reason {
    white-space: normal;
  }
  .events li + li {
    margin-top: 6px;
  }
  b {
    margin: 0 4px;
    font-weight: 550;
  }
</style>

<!-- Incidents, each with its sentence. -->
<script lang="ts">
  import { CONDITIONS } from "../shared/api/conditions";
  import Health from "../shared/controls/Health.svelte";
  import Sentence from "../shared/controls/Sentence.svelte";
  import { amount, dateTime, longDuration } from "../shared/format";
  import { clock } from "../shared/state/clock.svelte";
  import { preferences } from "../shared/state/preferences.svelte";
  import { incidentLink, status, type Incident } from "./incidents";

  let { incidents }: { incidents: Incident[] } = $props();
</script>

<ul aria-label="Incidents">
  {#each incidents as incident (incident.id)}
    {const { id, start, end, finding, impact } = $derived(incident)}
    {const failed = $derived(impact[0]?.failed ?? 0)}
    <li>
      <Health state={end ? "unknown" : CONDITIONS[finding.state].light} words="" />
      <div>
        <a href={incidentLink(id)}><Sentence text={finding.summary} /></a>
        <p class="quiet">
          <span class={{ bad: !end }}>{status(incident)}</span>
          · {dateTime(start, preferences.zone)} · {longDuration((end ?? clock.now()) - start)}
          {#if impact.length > 1}· {impact.length} services{/if}
          {#if failed}· {amount(failed)} failed requests to {impact[0]!.service}{/if}
        </p>
      </div>
    </li>
  {/each}
</ul>

<style>
  ul {
    margin: 0;
    padding: 0 14px;
    list-style: none;
  }
  li {
    display: flex;
    gap: 10px;
    align-items: baseline;
    padding: 10px 0;
  }
  li + li {
    border-top: 1px solid var(--line);
  }
  div {
    min-width: 0;
    overflow-wrap: anywhere;
  }
  a {
    color: inherit;
  }
  p {
    margin-top: 2px;
    font-size: 13px;
  }
</style>

<!-- Leads from an alert to its incident, or to its rule's chart around its time. -->
<script lang="ts">
  import { clock } from "../shared/state/clock.svelte";
  import { timeParameters } from "../shared/state/url";
  import { view } from "../shared/state/view.svelte";
  import { hasChart, type Rule } from "./alerts";

  let { rule, incident, time }: { rule?: Rule; incident?: string; time: number } = $props();

  const CONTEXT_SECONDS = 1_800;
  const range = $derived({ from: time - CONTEXT_SECONDS, to: Math.min(time + CONTEXT_SECONDS, clock.now()) });
</script>

{#if rule && hasChart(rule)}
  · <a href={view.link("/rule", { id: rule.id, ...timeParameters(range) })}>Chart</a>
{:else if incident}
  · <a href={view.link(`/incidents/${encodeURIComponent(incident)}`)}>Incident</a>
{/if}

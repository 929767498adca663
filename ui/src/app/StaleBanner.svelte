<!-- Warns that the latest data is missing, on pages that show it. -->
<script lang="ts">
  import { staleness } from "../cluster/staleness";
  import { createResource } from "../shared/api/resource.svelte";
  import { pageAt } from "../shared/page/pages";
  import { freshness } from "../shared/state/freshness.svelte";
  import { view } from "../shared/state/view.svelte";

  const seconds = $derived(
    "last" in view.time && pageAt(view.page)?.uses.includes("time") ? view.time.last : 0,
  );
  // If this fails, so do the page's own queries, which report it.
  const found = createResource(async (signal) => (seconds ? staleness(seconds, signal) : []));
  const reasons = $derived((seconds && !found.failure && found.data) || []);
  $effect(() => void (freshness.isStale = reasons.length > 0));
</script>

{#if reasons.length}
  <p role="status">
    <span><b>Recent data is missing.</b> {reasons.map(({ text }) => text).join(" ")}</span>
    <a class="button" href={view.link(reasons[0]!.path)}>Details</a>
  </p>
{/if}

<style>
  p {
    display: flex;
    align-items: center;
    justify-content: space-between;
    gap: 12px;
    margin-bottom: 12px;
    padding: 6px 6px 6px 14px;
    border-radius: var(--radius);
    background: var(--warn-ground);
    overflow-wrap: anywhere;
  }
</style>

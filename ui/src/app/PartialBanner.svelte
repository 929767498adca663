<!-- Warns that results on this page lack some regions, until the page is refreshed or left. -->
<script lang="ts">
  import { partial } from "../shared/api/partial.svelte";
  import { clock } from "../shared/state/clock.svelte";
  import { besideBanner } from "../shared/state/freshness.svelte";
  import { view } from "../shared/state/view.svelte";

  const shown = $derived(`${view.page}/${view.subject}/${clock.refreshes}`);
  $effect(() => {
    void shown;
    partial.clear();
  });
</script>

{#if besideBanner(partial.message ? [partial.message] : []).length}
  <p role="alert">
    <span><b>Data is missing from this page</b> ({partial.message}).</span>
    <button onclick={() => clock.refresh()}>Try again</button>
  </p>
{/if}

<style>
  p {
    display: flex;
    align-items: center;
    justify-content: space-between;
    gap: 12px;
    margin-bottom: 12px;
    padding: 10px 14px;
    border-radius: var(--radius);
    background: var(--warn-ground);
    overflow-wrap: anywhere;
  }
</style>

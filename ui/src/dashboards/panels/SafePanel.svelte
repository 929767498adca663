<!-- A panel whose invalid options break only itself. -->
<script lang="ts">
  import type { ComponentProps } from "svelte";

  import DashboardPanel from "./DashboardPanel.svelte";

  let props: ComponentProps<typeof DashboardPanel> = $props();
</script>

<svelte:boundary>
  <DashboardPanel {...props} />
  {#snippet failed(error, reset)}
    <p role="alert">
      Failed to draw “{props.panel.title}”: {error}.
      <button class="plain" onclick={reset}>Try again</button>
      {@render props.children?.()}
    </p>
  {/snippet}
</svelte:boundary>

<style>
  p {
    overflow: hidden;
    height: 100%;
    padding: 10px 14px;
    border-radius: var(--radius);
    background: var(--bad-ground);
  }
</style>

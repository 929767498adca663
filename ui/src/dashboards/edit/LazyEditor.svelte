<!-- Loads the editor only for those who edit. -->
<script lang="ts">
  let { key }: { key: string } = $props();
</script>

{#await import("./Editor.svelte") then { default: Editor }}
  {#key key}<Editor {key} />{/key}
{:catch}
  <h1 tabindex="-1">Dashboard</h1>
  <p role="alert">
    Failed to load the editor. Reload the page when the node is reachable; your draft is kept.
  </p>
{/await}

<!-- A sentence of the diagnosis. What it quotes between backticks is shown as code. -->
<script lang="ts">
  let { text }: { text: string } = $props();
</script>

{#each text.split("`") as part, at (at)}{#if at % 2}<code>{part}</code>{:else}{part}{/if}{/each}

<style>
  code {
    padding: 1px 4px;
    border-radius: 4px;
    background: var(--raised);
    font-size: 0.9em;
  }
</style>

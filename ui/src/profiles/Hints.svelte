<!-- The settings that would show more of a profile or a service. -->
<script lang="ts">
  let { hints }: { hints: string[] } = $props();
</script>

{#each hints as hint (hint)}
  <p class="note">
    {#each hint.split("`") as part, at (at)}{#if at % 2}<code>{part}</code>{:else}{part}{/if}{/each}
  </p>
{/each}

<style>
  p {
    margin-bottom: 12px;
  }
</style>

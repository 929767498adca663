<!-- Warns that a response is partial because some nodes did not respond. -->
<script lang="ts">
  import type { Missing } from "../cluster";

  let { missing }: { missing: Missing[] } = $props();
</script>

{#each missing as { node_id, reason } (node_id)}
  <p role="alert"><b>Node {node_id} did not respond</b>, so some of its agents may be missing: {reason}</p>
{/each}

<style>
  p {
    margin-bottom: 12px;
    padding: 10px 14px;
    border-radius: var(--radius);
    background: var(--bad-ground);
    overflow-wrap: anywhere;
  }
</style>

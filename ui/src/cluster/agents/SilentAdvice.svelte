<!-- What to do about an agent that has stopped reporting. -->
<script lang="ts">
  let { id = "ID" }: { id?: number | string } = $props();
</script>

<p role="note">
  A silent agent has stopped, or cannot reach a node. On its host, run
  <code>systemctl status metaflow-agent</code> and <code>journalctl -u metaflow-agent</code>. It keeps what it
  observes until it can connect again. If the host is gone for good, run
  <code>metaflow ctl agent disable --agent {id}</code>.
</p>

<style>
  p {
    margin-bottom: 12px;
    padding: 10px 14px;
    border-radius: var(--radius);
    background: var(--warn-ground);
    overflow-wrap: anywhere;
  }
</style>

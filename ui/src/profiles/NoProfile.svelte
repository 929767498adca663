<!-- Empty state for profiles, with likely causes and fixes. -->
<script lang="ts">
  import Empty from "../shared/page/Empty.svelte";
  import { view } from "../shared/state/view.svelte";

  let { event }: { event: string } = $props();
</script>

{#if event === "off-cpu"}
  <Empty title="No off-CPU profile in this time range">
    <p>
      Off-CPU profiling is opt-in because it costs up to 0.8 % of a CPU. Enable it with <code>
        off_cpu = true
      </code>
      in <code>[profile]</code>. <a href={view.link("/cluster/groups")}>View agent configuration</a>
    </p>
  </Empty>
{:else}
  <Empty title="No profile in this time range">
    <p>
      Profiles appear a few seconds after an agent starts, if the host supports eBPF. Check with <code>
        metaflow-agent capabilities
      </code>.
      <a href={view.link("/cluster/agents")}>View agents</a>
    </p>
  </Empty>
{/if}

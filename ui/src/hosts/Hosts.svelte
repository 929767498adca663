<!-- Hosts page: a list of hosts, or the usage of one. -->
<script lang="ts">
  import { view } from "../shared/state/view.svelte";
  import HostDetail from "./HostDetail.svelte";
  import HostList from "./HostList.svelte";
</script>

{#if view.subject}
  {#key view.subject}<HostDetail host={view.subject} />{/key}
{:else}
  <HostList />
{/if}

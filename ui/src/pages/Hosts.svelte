<!-- Hosts page: a list of hosts, or the usage of one. -->
<script lang="ts">
  import HostDetail from "../components/HostDetail.svelte";
  import HostList from "../components/HostList.svelte";
  import { view } from "../state/view.svelte";
</script>

{#if view.subject}
  {#key view.subject}<HostDetail host={view.subject} />{/key}
{:else}
  <HostList />
{/if}

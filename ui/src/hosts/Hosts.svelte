<!-- Hosts page: the dashboard of all hosts, or the usage of one. -->
<script lang="ts">
  import BundledPage from "../dashboards/BundledPage.svelte";
  import { view } from "../shared/state/view.svelte";
  import HostDetail from "./HostDetail.svelte";
</script>

{#if view.subject}
  {#key view.subject}<HostDetail host={view.subject} />{/key}
{:else}
  <BundledPage />
{/if}

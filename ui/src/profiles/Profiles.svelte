<!-- Profiles page: a list of processes, or the flame graph of one. -->
<script lang="ts">
  import { view } from "../shared/state/view.svelte";
  import ProfileGraph from "./ProfileGraph.svelte";
  import ProfileList from "./ProfileList.svelte";
</script>

{#if view.subject}
  {#key view.subject}<ProfileGraph name={view.subject} />{/key}
{:else}
  <ProfileList />
{/if}

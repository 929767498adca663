<!-- Profiles page: a list of processes, or the flame graph of one. -->
<script lang="ts">
  import ProfileGraph from "../components/ProfileGraph.svelte";
  import ProfileList from "../components/ProfileList.svelte";
  import { view } from "../state/view.svelte";
</script>

{#if view.subject}
  {#key view.subject}<ProfileGraph name={view.subject} />{/key}
{:else}
  <ProfileList />
{/if}

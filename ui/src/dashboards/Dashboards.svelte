<!-- Dashboards page: the list, or one dashboard. -->
<script lang="ts">
  import { view } from "../shared/state/view.svelte";
  import Dashboard from "./Dashboard.svelte";
  import DashboardList from "./DashboardList.svelte";
  import { NEW } from "./edit/drafts.svelte";
</script>

{#if view.subject === NEW}
  {#await import("./edit/Editor.svelte") then { default: Editor }}<Editor uid={NEW} />{/await}
{:else if view.subject}
  {#key view.subject}<Dashboard uid={view.subject} />{/key}
{:else}
  <DashboardList />
{/if}

<!-- Dashboards page: the list, or one dashboard. -->
<script lang="ts">
  import { view } from "../shared/state/view.svelte";
  import Dashboard from "./Dashboard.svelte";
  import DashboardList from "./DashboardList.svelte";
  import { NEW, newKey } from "./edit/drafts.svelte";
  import LazyEditor from "./edit/LazyEditor.svelte";
</script>

{#if view.subject === NEW}
  <LazyEditor key={newKey(view.get("copy"))} />
{:else if view.subject}
  {#key view.subject}<Dashboard uid={view.subject} />{/key}
{:else}
  <DashboardList />
{/if}

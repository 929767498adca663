<!-- SLOs page: the error budgets of all services, or the form for an objective. -->
<script lang="ts">
  import { view } from "../../shared/state/view.svelte";
  import ObjectiveForm from "./ObjectiveForm.svelte";
  import ObjectiveList from "./ObjectiveList.svelte";
</script>

{#if view.subject === "edit"}<ObjectiveForm />{:else}<ObjectiveList />{/if}

<!-- Creates an alerting rule, perhaps from a chart's query, or edits the one whose `id` is in the URL. -->
<script lang="ts">
  import { createResource } from "../../shared/api/resource.svelte";
  import { session } from "../../shared/api/session.svelte";
  import Heading from "../../shared/page/Heading.svelte";
  import ResourceView from "../../shared/page/ResourceView.svelte";
  import { view } from "../../shared/state/view.svelte";
  import { alerting } from "../alerts";
  import RuleForm from "./RuleForm.svelte";

  const id = $derived(view.get("id"));
  const found = createResource(
    async (signal) => (id ? ((await alerting(signal)).rules.find((it) => it.id === id) ?? null) : null),
    { live: false },
  );
</script>

<Heading title={!session.may("editor") ? "Rule" : id ? "Edit rule" : "New alerting rule"} />
<ResourceView of={found}>
  {#snippet children(rule)}
    {#if id && !rule}
      <p>This rule no longer exists. <a href={view.link("/alerts/rules")}>Show all rules</a></p>
    {:else}
      {#key rule?.id}<RuleForm original={rule ?? undefined} />{/key}
    {/if}
  {/snippet}
</ResourceView>

<!-- Alerts page: current alerts, their rules, silences and receivers. -->
<script lang="ts">
  import { alerting } from "../api/alerts";
  import { createResource } from "../api/resource.svelte";
  import AlertList from "../components/alerts/AlertList.svelte";
  import Notifications from "../components/alerts/Notifications.svelte";
  import RuleList from "../components/alerts/RuleList.svelte";
  import Heading from "../components/Heading.svelte";
  import ResourceView from "../components/ResourceView.svelte";
  import SegmentedControl from "../components/SegmentedControl.svelte";
  import { view } from "../state/view.svelte";

  const PARTS = [
    { path: "", name: "Current" },
    { path: "rules", name: "Rules" },
    { path: "notifications", name: "Notifications" },
  ];
  const all = createResource(alerting);
</script>

<Heading title="Alerts">
  <SegmentedControl
    label="Alert sections"
    choices={PARTS.map(({ path, name }) => ({
      name,
      href: view.link(path ? `/alerts/${path}` : "/alerts"),
      isChosen: path === view.subject,
    }))}
  />
</Heading>
<ResourceView of={all}>
  {#snippet children(data)}
    <div class="alerts">
      {#if view.subject === "rules"}
        <RuleList rules={data.rules} />
      {:else if view.subject === "notifications"}
        <Notifications {data} />
      {:else}
        <AlertList {data} />
      {/if}
    </div>
  {/snippet}
</ResourceView>

<style>
  .alerts {
    display: grid;
    grid-template-columns: minmax(0, 1fr);
    gap: var(--gap);
  }
  /* All three parts are lists of entries with a status, a text and actions. */
  .alerts :global(ul) {
    margin: 0;
    padding: 0 14px;
    list-style: none;
  }
  .alerts :global(li) {
    display: flex;
    gap: 10px;
    align-items: baseline;
    padding: 10px 0;
  }
  .alerts :global(li + li) {
    border-top: 1px solid var(--line);
  }
  .alerts :global(.text) {
    display: grid;
    flex: 1;
    gap: 3px;
    min-width: 0;
    overflow-wrap: anywhere;
  }
  .alerts :global(b) {
    font-weight: 600;
  }
  .alerts :global(.text a) {
    text-decoration: underline;
    text-underline-offset: 2px;
  }
  .alerts :global(.foot) {
    display: flex;
    flex-wrap: wrap;
    gap: 4px 16px;
    padding: 4px 14px 12px;
  }
</style>

<!-- Alerts page: current and past alerts, their rules, silences and receivers. -->
<script lang="ts">
  import { createResource } from "../shared/api/resource.svelte";
  import SegmentedControl from "../shared/controls/SegmentedControl.svelte";
  import Heading from "../shared/page/Heading.svelte";
  import ResourceView from "../shared/page/ResourceView.svelte";
  import { view } from "../shared/state/view.svelte";
  import AlertHistory from "./AlertHistory.svelte";
  import AlertList from "./AlertList.svelte";
  import { alerting } from "./alerts";
  import Notifications from "./Notifications.svelte";
  import RuleList from "./RuleList.svelte";

  const PARTS = [
    { path: "", name: "Current" },
    { path: "history", name: "History" },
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
      {:else if view.subject === "history"}
        <AlertHistory rules={data.rules} />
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
  /* All parts are lists of entries with a status, a text and actions. */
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

<!-- Recent node, agent and configuration events. -->
<script lang="ts">
  import { createResource } from "../shared/api/resource.svelte";
  import SegmentedControl from "../shared/controls/SegmentedControl.svelte";
  import { dateTime } from "../shared/format";
  import Empty from "../shared/page/Empty.svelte";
  import Panel from "../shared/page/Panel.svelte";
  import ResourceView from "../shared/page/ResourceView.svelte";
  import { preferences } from "../shared/state/preferences.svelte";
  import { view } from "../shared/state/view.svelte";
  import { events } from "./cluster";

  /** Show only the latest events, without a filter. */
  let { few = false }: { few?: boolean } = $props();

  const KINDS = ["", "node", "member", "agent", "config", "store", "drain", "wal", "refusal", "dictionary"];
  const FEW = 8;
  const kind = $derived(few ? "" : view.get("kind"));
  const found = createResource((signal) => events(kind, signal));
</script>

{#if !few}
  <div class="choices">
    <SegmentedControl
      label="Event type"
      choices={KINDS.map((one) => ({
        name: one || "all",
        href: view.linkHere({ kind: one || undefined }),
        isChosen: one === kind,
      }))}
    />
  </div>
{/if}
<Panel title="Events" about="newest first">
  <ResourceView of={found}>
    {#snippet children(all)}
      {#if all.length}
        <ol class={{ few }}>
          {#each few ? all.slice(0, FEW) : all as { time_ms, node, kind, subject, text }, at (at)}
            <li>
              <time class="quiet">
                {dateTime(Math.floor(time_ms / 1000), preferences.zone).slice(few ? 11 : 0)}
              </time>
              <span class="quiet roomy">{kind}</span>
              <span class="what"><b>{subject}</b> {text}</span>
              <span class="quiet">{node}</span>
            </li>
          {/each}
        </ol>
      {:else}
        <Empty title="No events{kind ? ` of type ${kind}` : ''} since the nodes started" />
      {/if}
    {/snippet}
  </ResourceView>
</Panel>

<style>
  .choices {
    display: flex;
    margin-bottom: 12px;
  }
  ol {
    margin: 0;
    padding: 0 14px 6px;
    list-style: none;
  }
  li {
    display: flex;
    gap: 12px;
    padding: 6px 0;
  }
  li:not(:last-child) {
    border-bottom: 1px solid var(--line);
  }
  time {
    flex: none;
    width: 142px;
    white-space: nowrap;
  }
  .few time {
    width: 60px;
  }
  .roomy {
    width: 68px;
  }
  .what {
    flex: 1;
    min-width: 0;
    overflow-wrap: anywhere;
  }
  b {
    font-weight: 600;
  }
</style>

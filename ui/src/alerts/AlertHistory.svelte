<!-- When alerts fired and resolved, the latest first. -->
<script lang="ts">
  import { get } from "../shared/api/client";
  import { createResource } from "../shared/api/resource.svelte";
  import type { Schema } from "../shared/api/types";
  import Health from "../shared/controls/Health.svelte";
  import SegmentedControl from "../shared/controls/SegmentedControl.svelte";
  import Sentence from "../shared/controls/Sentence.svelte";
  import { dateTime } from "../shared/format";
  import Empty from "../shared/page/Empty.svelte";
  import Panel from "../shared/page/Panel.svelte";
  import ResourceView from "../shared/page/ResourceView.svelte";
  import { clock } from "../shared/state/clock.svelte";
  import { preferences } from "../shared/state/preferences.svelte";
  import { view } from "../shared/state/view.svelte";
  import AlertLinks from "./AlertLinks.svelte";
  import type { Rule } from "./alerts";

  let { rules }: { rules: Rule[] } = $props();

  const DAYS = [1, 7, 30, 365];

  const days = $derived(DAYS.find((it) => `${it}` === view.get("days")) ?? 1);
  const found = createResource((signal) =>
    get<Schema["AlertHistory"]>(
      `/v1/alert-history?from=${Math.floor(clock.now()) - days * 86_400}&limit=500`,
      signal,
    ),
  );
</script>

<div>
  <SegmentedControl
    label="Period"
    choices={DAYS.map((it) => ({
      name: it === 1 ? "1 day" : `${it} days`,
      href: view.linkHere({ days: `${it}` }),
      isChosen: it === days,
    }))}
  />
</div>
<ResourceView of={found}>
  {#snippet children({ events })}
    <Panel>
      {#if events.length}
        <ul aria-label="Alert history">
          {#each events as { time, rule, state, labels, summary, more }, at (at)}
            <li>
              <Health state={state === "firing" ? "failing" : "fine"} words="" />
              <div class="text">
                <p>
                  <b>{rule}</b>
                  {state === "firing" ? "fired" : "resolved"}
                  <span class="quiet">{dateTime(time, preferences.zone)}</span>
                  <AlertLinks
                    rule={rules.find(({ name }) => name === rule)}
                    incident={labels.incident}
                    {time}
                  />
                </p>
                {#if summary}<p><Sentence text={summary} /></p>{/if}
                <p class="quiet">
                  {Object.entries(labels)
                    .map((pair) => pair.join("="))
                    .join(" ")}
                  {#if more}and {more} more alerts{/if}
                </p>
              </div>
            </li>
          {/each}
        </ul>
      {:else}
        <Empty title="No alert fired or resolved in this period">
          <p>The history is kept for a year.</p>
        </Empty>
      {/if}
    </Panel>
  {/snippet}
</ResourceView>

<!-- Health checks of the nodes, their hosts and the store, with suggested fixes. -->
<script lang="ts">
  import { createResource } from "../shared/api/resource.svelte";
  import Health from "../shared/controls/Health.svelte";
  import { clockTime } from "../shared/format";
  import Panel from "../shared/page/Panel.svelte";
  import ResourceView from "../shared/page/ResourceView.svelte";
  import { clock } from "../shared/state/clock.svelte";
  import { preferences } from "../shared/state/preferences.svelte";
  import { findings, type Finding } from "./cluster";

  // Not live, because the checks include a disk test.
  const found = createResource((signal) => findings(signal), { live: false });
  let all = $state(false);
  const STATES = { fail: "failing", warn: "errors", ok: "fine" } as const;
  const WORDS = { fail: "failed", warn: "warning", ok: "passed" };
</script>

{#snippet finding({ health, check, found, advice, nodes }: Finding)}
  <li>
    <Health state={STATES[health]} words={WORDS[health]} />
    <div>
      <b>{check}</b> <span class="quiet">{nodes.join(", ")}</span>
      <p>{found}</p>
      {#if advice}<p class="advice">{advice}</p>{/if}
    </div>
  </li>
{/snippet}

<Panel title="Health checks">
  <ResourceView of={found}>
    {#snippet children(checks)}
      {@render list(
        checks.filter(({ health }) => health !== "ok"),
        checks.length,
      )}
      <p class="foot">
        <button class="plain" onclick={() => (all = !all)}>
          {all ? "Problems only" : "All checks"}
        </button>
        <button class="plain" onclick={() => clock.refresh()} disabled={found.isLoading}>
          {found.isLoading ? "Checking …" : "Check again"}
        </button>
        <span class="quiet">Checked at {clockTime(found.updatedAt, preferences.zone)}</span>
      </p>
      {#if all}
        <ul class="all">
          {#each checks.filter(({ health }) => health === "ok") as one, at (at)}{@render finding(one)}{/each}
        </ul>
      {/if}
    {/snippet}
  </ResourceView>
</Panel>

{#snippet list(wrong: Finding[], count: number)}
  {#if wrong.length}
    <ul>
      {#each wrong as one, at (at)}{@render finding(one)}{/each}
    </ul>
  {:else}
    <p class="well"><Health state="fine" words="passed" /> All {count} checks passed.</p>
  {/if}
{/snippet}

<style>
  ul {
    margin: 0;
    padding: 0 14px;
    list-style: none;
  }
  li {
    display: flex;
    gap: 10px;
    align-items: baseline;
    padding: 8px 0;
    border-bottom: 1px solid var(--line);
  }
  li div {
    min-width: 0;
    overflow-wrap: anywhere;
  }
  li b {
    display: inline-block;
    font-weight: 600;
  }
  li b::first-letter {
    text-transform: uppercase;
  }
  .advice {
    margin-top: 4px;
    padding: 6px 10px;
    border-radius: 6px;
    background: var(--raised);
  }
  .all p {
    color: var(--quiet);
  }
  .foot {
    display: flex;
    flex-wrap: wrap;
    gap: 4px 16px;
    padding: 10px 14px;
    font-size: 13px;
  }
  .well {
    padding: 4px 14px;
  }
</style>

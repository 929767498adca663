<!--
  Renders a resource: its data, a loading state, or an error with advice. Existing data stays visible while
  refetching and after a failed refetch.
-->
<script lang="ts" generics="T">
  import type { Snippet } from "svelte";

  import type { Resource } from "../api/resource.svelte";
  import { clockTime } from "../format";
  import { clock } from "../state/clock.svelte";
  import { besideBanner } from "../state/freshness.svelte";
  import { preferences } from "../state/preferences.svelte";
  import { view } from "../state/view.svelte";

  interface Props {
    of: Resource<T>;
    /** Dims the data, because it is that of an earlier selection. */
    isOutdated?: boolean;
    children: Snippet<[T]>;
  }
  let { of, isOutdated, children }: Props = $props();

  const notes = $derived(besideBanner((of.data as { notes?: string[] } | undefined)?.notes ?? []));
</script>

{#if of.failure}
  <div class="failure" role="alert">
    <p><b>{of.failure.message}</b></p>
    {of.failure.advice}
    {#if of.failure.status === 400 && view.typedFilter}
      <a href={view.linkHere({ filter: undefined })}>Clear filter</a>
    {:else}
      <button class="plain" onclick={() => clock.refresh()}>Retry</button>
    {/if}
    {#if of.data !== undefined}
      <p>Showing data from {clockTime(of.updatedAt, preferences.zone)}.</p>
    {/if}
  </div>
{/if}
{#if of.data !== undefined}
  <div class={{ old: of.failure || isOutdated }} aria-busy={isOutdated}>
    {@render children(of.data)}
  </div>
  {#each notes as note (note)}<p class="note">Note: {note}</p>{/each}
{:else if of.isLoading}
  <p class="waiting" role="status">Loading …</p>
{/if}

<style>
  .failure {
    margin-bottom: 12px;
    padding: 10px 14px;
    border-radius: var(--radius);
    background: var(--bad-ground);
    overflow-wrap: anywhere;
  }
  b {
    font-weight: 550;
  }
  .old {
    opacity: 0.7;
  }
  .note {
    padding: 8px 14px 0;
    color: var(--quiet);
    font-size: 13px;
  }
  :global(.panel) .note:last-child {
    padding-bottom: 8px;
  }
  .waiting {
    padding: 40px 0;
    color: var(--quiet);
    text-align: center;
    animation: appear 0.2s 0.4s both;
  }
  @keyframes appear {
    from {
      opacity: 0;
    }
  }
</style>

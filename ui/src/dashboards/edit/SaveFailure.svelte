<!-- Why a draft was not saved, and for a conflict, the ways out of it. -->
<script lang="ts">
  import type { ApiError } from "../../shared/api/client";
  import { view } from "../../shared/state/view.svelte";
  import { dashboardPath } from "../data/links";
  import { describe, versionsOf } from "../store";
  import type { Draft } from "./drafts.svelte";

  interface Props {
    draft: Draft;
    failure?: ApiError;
    replace: (versions: string[]) => void;
    saveCopy: () => void;
  }
  let { draft, failure, replace, saveCopy }: Props = $props();

  /** Without a response, the node may well have stored it. */
  const isUncertain = $derived([0, 502, 504].includes(failure?.status ?? -1));
</script>

{#if failure}
  <p role="alert">
    {isUncertain ? "It may not be saved" : "Not saved"}: {failure.message.replace(/\.$/, "")}.
    {isUncertain ? "Your changes are kept: save again." : failure.advice}
  </p>
{/if}
{#if draft.conflict}
  {const others = $derived(draft.conflict ?? [])}
  <div role="alert">
    Not saved: the dashboard has been {others.length ? "changed" : "deleted"} since you started.
    {#each others as other (other.version)}
      <a href={view.link(dashboardPath(draft.model.uid ?? ""), { version: other.version })}>
        Show the version {other.version}, by {describe(other)}
      </a>
    {/each}
    <span>
      <button onclick={saveCopy}>Save as a copy</button>
      {#if others.length}
        <button onclick={() => replace(versionsOf(others))}>Replace it with my version</button>
      {/if}
    </span>
  </div>
{/if}

<style>
  [role="alert"] {
    display: grid;
    justify-items: start;
    gap: 8px;
    margin-bottom: 12px;
    padding: 10px 14px;
    border-radius: var(--radius);
    background: var(--bad-ground);
  }
  span {
    display: flex;
    flex-wrap: wrap;
    gap: 8px;
  }
  a {
    text-decoration: underline;
  }
</style>

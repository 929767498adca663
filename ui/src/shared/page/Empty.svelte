<!-- Empty state that suggests clearing the filter or changing the time range. -->
<script lang="ts">
  import type { Snippet } from "svelte";

  import { DEFAULT_TIME, parseDuration, timeParameters } from "../state/url";
  import { view } from "../state/view.svelte";
  import { pageAt } from "./pages";

  interface Props {
    title: string;
    /** False if the page's time range does not apply. */
    hasTime?: boolean;
    children?: Snippet;
  }
  let { title, hasTime = true, children }: Props = $props();

  const isTimed = $derived(hasTime && pageAt(view.page)?.uses.includes("time"));
  const longer = $derived.by(() => {
    const { time } = view;
    const seconds = "last" in time ? time.last : 0;
    return ["1h", "1d", "7d"].filter((name) => parseDuration(name)! > seconds);
  });
</script>

<div class="empty">
  <b>{title}</b>
  {#if view.typedFilter}
    <p>The filter may be hiding results. <a href={view.linkHere({ filter: undefined })}>Clear filter</a></p>
  {/if}
  {#if view.selector && pageAt(view.page)?.uses.some((control) => control !== "time")}
    <p>
      <a href={view.linkHere({ environment: undefined, namespace: undefined })}>
        Show all environments and namespaces
      </a>
    </p>
  {/if}
  {#if isTimed && !("last" in view.time)}
    <p><a href={view.linkHere(timeParameters(DEFAULT_TIME))}>Jump to now</a></p>
  {:else if isTimed && longer.length}
    <p>
      Show the last
      {#each longer as name (name)}
        <a href={view.linkHere(timeParameters({ last: parseDuration(name)! }))}>{name}</a>{" "}
      {/each}
    </p>
  {/if}
  {@render children?.()}
</div>

<style>
  .empty {
    display: grid;
    gap: 6px;
    padding: 48px 16px;
    color: var(--quiet);
    text-align: center;
  }
  .empty :global(p > a:not(.button)) {
    text-decoration: underline;
  }
  b {
    color: var(--text);
    font-weight: 600;
  }
</style>

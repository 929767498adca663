<!-- Page header: the title and the controls that pages.ts lists for the page. -->
<script lang="ts" module>
  import { view } from "../state/view.svelte";

  /** The page that the user knows to be on. */
  let announced = view.page + view.subject;

  /** After a navigation, moves the focus to the heading, so that screen readers announce the new page. */
  function announce(heading: HTMLElement) {
    const shown = view.page + view.subject;
    if (shown !== announced) heading.focus({ preventScroll: true });
    announced = shown;
  }
</script>

<script lang="ts">
  import type { Snippet } from "svelte";

  import FilterBox from "../filter/FilterBox.svelte";
  import FilterChips from "../filter/FilterChips.svelte";
  import { DROPPED } from "../state/url";
  import Origin from "./Origin.svelte";
  import { pageAt } from "./pages";
  import TimePicker from "./TimePicker.svelte";

  /** `children` follow the title, and `controls` precede the time picker. */
  let { title, children, controls }: { title: string; children?: Snippet; controls?: Snippet } = $props();
  const scope = $derived(pageAt(view.page)?.scope ?? "services");
  const uses = $derived(pageAt(view.page)?.uses ?? []);
  const hasFilter = $derived(uses.includes("filter"));
</script>

<svelte:head><title>{title} – MetaFlow</title></svelte:head>

<Origin />
<div class="heading">
  <div class="title">
    <h1 tabindex="-1" {@attach announce}>{title}</h1>
    {@render children?.()}
  </div>
  {#if hasFilter}<FilterBox {scope} />{/if}
  {@render controls?.()}
  {#if uses.includes("time")}<TimePicker />{/if}
  {#if view.selector && !hasFilter && !uses.includes("selector")}
    <p class="chips quiet">This page is not limited to {view.selector}.</p>
  {:else if view.selector || (hasFilter && view.filter)}
    <p class="chips">
      <FilterChips scope={hasFilter ? scope : undefined} />
    </p>
  {/if}
  {#if view.get(DROPPED)}
    <p class="chips quiet" role="status">Not applied to this page: {view.get(DROPPED)}.</p>
  {/if}
</div>

<style>
  .heading {
    display: flex;
    flex-wrap: wrap;
    align-items: center;
    gap: 8px 12px;
    margin-bottom: var(--gap);
  }
  .title {
    display: flex;
    flex: 1;
    flex-wrap: wrap;
    align-items: baseline;
    gap: 2px 12px;
  }
  .chips {
    display: flex;
    flex-basis: 100%;
    flex-wrap: wrap;
    align-items: center;
    gap: 4px 8px;
    min-width: 0;
    font-size: 13px;
    overflow-wrap: anywhere;
  }
  @media (max-width: 700px) {
    .title {
      flex-basis: 100%;
    }
  }
</style>

<!-- Page header: the title and the controls that pages.ts lists for the page. -->
<script lang="ts">
  import type { Snippet } from "svelte";

  import { pageAt } from "../pages";
  import { view } from "../state/view.svelte";
  import FilterBox from "./FilterBox.svelte";
  import TimePicker from "./TimePicker.svelte";

  let { title, children }: { title: string; children?: Snippet } = $props();
  const uses = $derived(pageAt(view.page)?.uses ?? []);
</script>

<svelte:head><title>{title} – MetaFlow</title></svelte:head>

<div class="heading">
  <div class="title">
    <h1 tabindex="-1">{title}</h1>
    {@render children?.()}
  </div>
  {#if uses.includes("filter")}<FilterBox />{/if}
  {#if uses.includes("time")}<TimePicker />{/if}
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
  @media (max-width: 700px) {
    .title {
      flex-basis: 100%;
    }
  }
</style>

<!-- A chart's legend. A click isolates a series, and with Shift or Ctrl shows or hides it. -->
<script lang="ts">
  import { cssColor } from "./colors";

  interface Entry {
    name: string;
    /** Follows the name. */
    hint: string;
    color: string;
    isHidden: boolean;
    /** One for each heading. */
    figures: string[];
  }
  interface Props {
    label: string;
    entries: Entry[];
    headings: string[];
    /** A caveat about the chart. */
    note: string;
    choose: (index: number, isAdded: boolean) => void;
    /** Called with the index under the pointer. */
    focus: (index: number | null) => void;
  }
  let { label, entries, headings, note, choose, focus }: Props = $props();

  const isTable = $derived(headings.length > 1);
</script>

<div class={["legend", { isTable }]} role="group" aria-label="Legend of {label}">
  {#if isTable}
    <p class="quiet headings">
      <span class="name warn">{note}</span>
      {#each headings as heading, at (at)}<span class="figure">{heading}</span>{/each}
    </p>
  {:else if note}
    <span class="warn">{note}</span>
  {/if}
  {#each entries as { name, hint, color, isHidden, figures }, index (index)}
    <button
      type="button"
      aria-pressed={!isHidden}
      title={name}
      onclick={({ shiftKey, ctrlKey, metaKey }) => choose(index, shiftKey || ctrlKey || metaKey)}
      onpointerenter={() => focus(index)}
      onpointerleave={() => focus(null)}
    >
      <i style:background={cssColor(color)}></i>
      <span class="name">
        {name}{#if hint}<span class="quiet">{` (${hint})`}</span>{/if}
      </span>
      {#each figures as figure, at (at)}<b class="figure">{figure}</b>{" "}{/each}
    </button>
  {/each}
  {#if !isTable}<span class="quiet when">{headings[0]}</span>{/if}
</div>

<style>
  .legend {
    display: flex;
    flex: none;
    flex-wrap: wrap;
    align-items: center;
    gap: 0 16px;
    overflow-y: auto;
    max-height: var(--legend-height, 98px);
    margin-bottom: 8px;
    padding: 0 14px;
    font-size: 12.5px;
    scrollbar-width: thin;
  }
  button {
    max-width: 100%;
    height: 24px;
    padding: 0;
    border: 0;
    background: none;
    text-align: left;
  }
  button:focus-visible {
    outline-offset: -2px;
  }
  [aria-pressed="false"] {
    color: var(--quiet);
    text-decoration: line-through;
  }
  [aria-pressed="false"] i {
    opacity: 0.3;
  }
  i {
    flex: none;
    width: 10px;
    height: 3px;
    border-radius: 2px;
  }
  .name {
    overflow: hidden;
    text-overflow: ellipsis;
  }
  b {
    font-weight: 600;
  }
  .when {
    margin-left: auto;
  }
  .isTable > * {
    display: flex;
    gap: 6px;
    width: 100%;
  }
  .isTable .name {
    flex: 1;
  }
  .isTable .figure {
    min-width: min(76px, 17%);
    font-weight: 400;
    text-align: right;
  }
  .headings {
    position: sticky;
    top: 0;
    background: var(--surface);
  }
</style>

<!-- A button that opens a small panel below it. Escape or a click elsewhere closes it. -->
<script lang="ts">
  import type { Snippet } from "svelte";

  let {
    label,
    children,
    open = $bindable(false),
  }: { label: string; children: Snippet; open?: boolean } = $props();

  let details: HTMLDetailsElement;

  function leave(event: Event) {
    // The panel waits for the answer to its question.
    if ((event.target as Element).closest?.("dialog")) return;
    if (event instanceof KeyboardEvent ? event.key === "Escape" : !details.contains(event.target as Node)) {
      open = false;
    }
  }
</script>

<svelte:window onpointerdown={leave} onkeydown={leave} />

<details bind:this={details} bind:open>
  <summary class="button">{label} <span class="quiet" aria-hidden="true">▾</span></summary>
  {#if open}<div>{@render children()}</div>{/if}
</details>

<style>
  details {
    position: relative;
  }
  summary {
    list-style: none;
    user-select: none;
  }
  div {
    position: absolute;
    top: 40px;
    right: 0;
    z-index: 5;
    display: grid;
    grid-template-columns: minmax(0, 1fr);
    gap: 8px;
    width: 280px;
    padding: 12px;
    border: 1px solid var(--line);
    border-radius: var(--radius);
    background: var(--surface);
    box-shadow: 0 8px 28px #0003;
    font-size: 13px;
  }
  @media (max-width: 700px) {
    details {
      position: static;
    }
    div {
      inset: auto 12px;
      width: auto;
      margin-top: 6px;
    }
  }
</style>

<!-- Shows each filter term as a removable chip. -->
<script lang="ts">
  import { view } from "../state/view.svelte";
  import { parseFilter } from "./filter";

  const terms = $derived(parseFilter(view.filter).map(({ text }) => text));
  const without = (at: number) =>
    view.linkHere({ filter: terms.filter((_, other) => other !== at).join(" ") || undefined });
</script>

{#each terms as text, at (`${at} ${text}`)}
  <a class="chip" href={without(at)} aria-label="Remove {text} from the filter" title="Remove">
    {text} <span class="quiet">✕</span>
  </a>
{/each}

<style>
  .chip {
    overflow: hidden;
    max-width: 44ch;
    padding: 2px 10px;
    border-radius: 99px;
    background: var(--accent-ground);
    color: var(--text);
    font-size: 13px;
    text-overflow: ellipsis;
    white-space: nowrap;
  }
  .chip:hover {
    text-decoration: none;
    box-shadow: inset 0 0 0 1px var(--accent);
  }
</style>

<!-- Shows the environment, the namespace and each filter term as a removable chip. -->
<script lang="ts">
  import { SELECTOR_TAGS } from "../state/url";
  import { view } from "../state/view.svelte";
  import { parseFilter, term } from "./filter";

  let { hasFilter }: { hasFilter: boolean } = $props();

  const terms = $derived(hasFilter ? parseFilter(view.typedFilter).map(({ text }) => text) : []);
  const without = (at: number) =>
    view.linkHere({ filter: terms.filter((_, other) => other !== at).join(" ") || undefined });
</script>

{#snippet chip(text: string, href: string)}
  <a class="chip" {href} aria-label="Remove {text} from the filter" title="Remove">
    {text} <span class="quiet">✕</span>
  </a>
{/snippet}

{#each SELECTOR_TAGS.filter((tag) => view.get(tag)) as tag (tag)}
  {@render chip(term(tag, view.get(tag)), view.linkHere({ [tag]: undefined }))}
{/each}
{#each terms as text, at (`${at} ${text}`)}{@render chip(text, without(at))}{/each}

<!-- Shows the environment, the namespace and each filter term as a removable chip, and the invalid terms. -->
<script lang="ts">
  import { termsOf } from "../api/page";
  import { createResource } from "../api/resource.svelte";
  import { SELECTOR_TAGS } from "../state/url";
  import { view } from "../state/view.svelte";
  import { phrase, term, type Scope } from "./filter";

  /** Without a scope, the page has no filter. */
  let { scope }: { scope?: Scope } = $props();

  const found = createResource(async (signal) => scope && termsOf(view.typedFilter, scope, signal), {
    live: false,
  });
  const terms = $derived(found.data ?? []);
  function replaced(at: number, ...added: string[]) {
    const others = terms.map(({ text }) => text).toSpliced(at, 1, ...added);
    return view.linkHere({ filter: others.join(" ") || undefined });
  }
</script>

{#snippet chip(text: string, href: string)}
  <a class="chip" {href} aria-label="Remove {text} from the filter" title="Remove">
    {text} <span class="quiet">✕</span>
  </a>
{/snippet}

{#each SELECTOR_TAGS.filter((tag) => view.get(tag)) as tag (tag)}
  {@render chip(term(tag, view.get(tag)), view.linkHere({ [tag]: undefined }))}
{/each}
{#each terms as { text }, at (`${at} ${text}`)}{@render chip(text, replaced(at))}{/each}
{#each terms as { text, problem }, at (at)}
  {#if problem}
    <span class="warn" role="status">Ignoring {text}: {problem}.</span>
    <a href={replaced(at, phrase(text))}>Search for this text</a>
  {/if}
{/each}

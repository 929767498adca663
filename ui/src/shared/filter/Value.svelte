<!-- A value that adds itself to the filter when clicked. With `page`, it opens that page with the filter. -->
<script lang="ts">
  import type { Snippet } from "svelte";

  import { view } from "../state/view.svelte";
  import { term, withTerm } from "./filter";

  interface Props {
    tag: string;
    value: string;
    page?: string;
    /** Further parameters of that page. */
    parameters?: Record<string, string | undefined>;
    /** Shown instead of the value. */
    children?: Snippet;
  }
  let { tag, value, page, parameters, children }: Props = $props();

  const filter = $derived(withTerm(view.filter, term(tag, value)));
</script>

{#if value}
  <a
    href={page ? view.link(page, { ...parameters, filter }) : view.linkHere({ filter })}
    title="Filter by {term(tag, value)}"
  >
    {#if children}{@render children()}{:else}{value}{/if}
  </a>
{/if}

<style>
  a {
    color: inherit;
  }
  a:hover {
    color: var(--accent);
    text-decoration: underline dotted;
  }
</style>

<!-- A link of a dashboard, or only its content if the address is not allowed. -->
<script lang="ts">
  import type { Snippet } from "svelte";

  import { view } from "../../shared/state/view.svelte";
  import type { Link } from "../data/links";

  let { link, title, children }: { link?: Link; title?: string; children: Snippet } = $props();
</script>

{#if !link}
  {@render children()}
{:else if "url" in link}
  <a href={link.url} {title} target="_blank" rel="noopener noreferrer">{@render children()}</a>
{:else}
  <a href={view.link(link.path, link.parameters)} {title}>{@render children()}</a>
{/if}

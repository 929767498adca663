<!-- Limits pages to an environment and a namespace. It is hidden while there is nothing to choose. -->
<script lang="ts">
  import { createResource } from "../shared/api/resource.svelte";
  import { SELECTOR_TAGS } from "../shared/state/url";
  import { view } from "../shared/state/view.svelte";
  import { welcomeIfEmpty } from "./firstVisit";
  import { recentNamespaces } from "./search";

  // If this fails, so do the page's own queries, which report it.
  const found = createResource(
    async (signal) => {
      const { namespaces } = await recentNamespaces(signal);
      if (!namespaces.length) await welcomeIfEmpty(signal);
      return namespaces;
    },
    { live: false },
  );

  function choices(tag: (typeof SELECTOR_TAGS)[number]): string[] {
    const environment = tag === "namespace" && view.get("environment");
    const rows = (found.data ?? []).filter((row) => !environment || row.environment === environment);
    return [...new Set([view.get(tag), ...rows.map((row) => row[tag])])].filter(Boolean).toSorted();
  }
</script>

{#each SELECTOR_TAGS as tag (tag)}
  {const all = $derived(choices(tag))}
  {#if all.length}
    <select
      class={{ set: view.get(tag) }}
      aria-label={tag === "namespace" ? "Namespace" : "Environment"}
      bind:value={() => view.get(tag), (value) => view.set({ [tag]: value })}
    >
      <option value="">All {tag}s</option>
      {#each all as value (value)}<option {value}>{value}</option>{/each}
    </select>
  {/if}
{/each}

<style>
  select {
    flex: none;
    height: 30px;
    margin: 0 10px 6px;
    padding: 0 4px;
    color: var(--quiet);
    font-size: 13px;
    text-overflow: ellipsis;
  }
  .set {
    border-color: var(--accent);
    background: var(--accent-ground);
    color: var(--text);
  }
</style>

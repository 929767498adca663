<!-- A service's resource tags. Clicking a namespace or label lists all services that have it. -->
<script lang="ts">
  import { createResource } from "../shared/api/resource.svelte";
  import { view } from "../shared/state/view.svelte";
  import { loadTags, tagGroups } from "./service";

  interface Props {
    service: string;
  }
  let { service }: Props = $props();

  /** Maximum number of values shown per tag. */
  const SHOWN = 12;

  const found = createResource(
    async (signal) => tagGroups((await loadTags(service, view.time, view.filter, signal)).tags),
    { live: false },
  );
</script>

{#if found.data?.length}
  <dl aria-label="Tags of {service}">
    {#each found.data as { name, values } (name)}
      <div>
        <dt>{name}</dt>
        {#each values.slice(0, SHOWN) as { text, filter } (filter)}
          <dd><a href={view.link("/services", { filter })} title="Services with {text}">{text}</a></dd>
        {/each}
        {#if values.length > SHOWN}<dd class="quiet">and {values.length - SHOWN} more</dd>{/if}
      </div>
    {/each}
  </dl>
{/if}

<style>
  dl {
    display: flex;
    flex-wrap: wrap;
    gap: 6px 24px;
    margin: 0 0 12px;
    font-size: 13px;
  }
  div {
    display: flex;
    flex-wrap: wrap;
    gap: 4px 8px;
    min-width: 0;
  }
  dt {
    color: var(--quiet);
  }
  dd {
    overflow: hidden;
    max-width: 60ch;
    margin: 0;
    text-overflow: ellipsis;
    white-space: nowrap;
  }
</style>

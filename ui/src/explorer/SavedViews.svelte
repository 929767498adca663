<!-- The saved views of this page. They are stored in the cluster, so all its users see them. -->
<script lang="ts">
  import { get, post } from "../shared/api/client";
  import { createResource } from "../shared/api/resource.svelte";
  import type { ResponseOf, Schema } from "../shared/api/types";
  import Dropdown from "../shared/controls/Dropdown.svelte";
  import ResourceView from "../shared/page/ResourceView.svelte";
  import { BASE } from "../shared/state/base";
  import { view } from "../shared/state/view.svelte";

  const page = view.page;

  let open = $state(false);
  let name = $state("");
  let changes = $state(0);
  let failure = $state("");

  // Not live: a change is checked against the versions that the user has seen.
  const found = createResource(
    async (signal) => {
      void changes;
      const all = open ? await get<ResponseOf<"views">>("/v1/views", signal) : undefined;
      return all?.filter((one) => one.page === page);
    },
    { live: false },
  );
  const versionsOf = (name: string) =>
    (found.data ?? []).filter((one) => one.name === name).map(({ version }) => version);

  async function change(request: Schema["ViewChange"]) {
    try {
      await post("/v1/views", request);
      [name, failure] = ["", ""];
    } catch (error) {
      failure = (error as Error).message;
    }
    changes += 1;
  }

  function save(event: SubmitEvent) {
    event.preventDefault();
    const query = view.linkHere({ start: undefined, row: undefined }).split("?")[1] ?? "";
    void change({ save: { name: name.trim(), page, query, replaces: versionsOf(name.trim()) } });
  }

  const remove = (name: string) =>
    confirm(`Delete the view “${name}” for everyone?`) &&
    change({ delete: { name, page, replaces: versionsOf(name) } });
</script>

<Dropdown label="Views" bind:open>
  <ResourceView of={found}>
    {#snippet children(all = [])}
      {#each all as { name, query, version, saved_by } (name + version)}
        <p>
          <a href="{BASE}/{page}?{new URLSearchParams(query)}" onclick={() => (open = false)}>{name}</a>
          {#if versionsOf(name).length > 1}<small class="warn">conflicting edit by {saved_by}</small>{/if}
          <button class="plain" aria-label="Delete {name}" onclick={() => remove(name)}>✕</button>
        </p>
      {:else}
        <span class="quiet">No saved views yet</span>
      {/each}
    {/snippet}
  </ResourceView>
  <form onsubmit={save}>
    <input aria-label="Name of the view" placeholder="Name for this view" required bind:value={name} />
    <button class="main">{versionsOf(name.trim()).length ? "Replace" : "Save"}</button>
  </form>
  {#if failure}
    <span class="bad" role="alert">{failure}</span>
  {:else if !("last" in view.time)}
    <span class="quiet">It will keep this fixed time range.</span>
  {/if}
</Dropdown>

<style>
  p,
  form {
    display: flex;
    gap: 8px;
  }
  p {
    line-height: 26px;
  }
  a,
  input {
    flex: 1;
    min-width: 0;
    overflow-wrap: anywhere;
  }
  .plain {
    padding: 0 8px;
    color: var(--quiet);
  }
</style>

<!-- The saved views of this page. They are stored in the cluster, so all its users see them. -->
<script lang="ts">
  import { get, post, type ApiError } from "../shared/api/client";
  import { createResource } from "../shared/api/resource.svelte";
  import { session } from "../shared/api/session.svelte";
  import type { ResponseOf, Schema } from "../shared/api/types";
  import Dropdown from "../shared/controls/Dropdown.svelte";
  import { ask } from "../shared/controls/question";
  import ResourceView from "../shared/page/ResourceView.svelte";
  import { BASE } from "../shared/state/base";
  import { view } from "../shared/state/view.svelte";

  const page = view.page;

  let open = $state(false);
  let name = $state("");
  let changes = $state(0);
  let failure = $state.raw<ApiError>();

  // Not live: a change is checked against the versions that the user has seen.
  const found = createResource(
    async (signal) => {
      void changes;
      const all = open ? await get<ResponseOf<"views">>("/v1/views", signal) : undefined;
      return all?.filter((one) => one.page === page);
    },
    { live: false },
  );
  const named = (name: string) => (found.data ?? []).filter((one) => one.name === name);
  const versionsOf = (name: string) => named(name).map(({ version }) => version);

  async function change(request: Schema["ViewChange"]) {
    try {
      await post("/v1/views", request);
      [name, failure] = ["", undefined];
    } catch (error) {
      failure = error as ApiError;
    }
    changes += 1;
  }

  async function save(name: string) {
    const query = view.linkHere({ start: undefined, row: undefined }).split("?")[1] ?? "";
    const [replaces, authors] = [versionsOf(name), named(name).map(({ saved_by }) => saved_by)];
    const question = `Replace the view “${name}”, which ${authors.join(" and ")} saved, for everyone?`;
    if (replaces.length && !(await ask(question, "Replace"))) return;
    await change({ save: { name, page, query, replaces } });
  }

  function saveCopy() {
    let number = 2;
    while (named(`${name.trim()} (${number})`).length) number += 1;
    return save(`${name.trim()} (${number})`);
  }

  async function remove(name: string) {
    const replaces = versionsOf(name);
    if (!(await ask(`Delete the view “${name}” for everyone?`, "Delete"))) return;
    await change({ delete: { name, page, replaces } });
  }
</script>

<Dropdown label="Views" bind:open>
  <ResourceView of={found}>
    {#snippet children(all = [])}
      {#each all as { name, query, version, saved_by } (name + version)}
        <p>
          <a href="{BASE}/{page}?{new URLSearchParams(query)}" onclick={() => (open = false)}>{name}</a>
          {#if versionsOf(name).length > 1}<small class="warn">conflicting edit by {saved_by}</small>{/if}
          {#if session.may("editor")}
            <button class="plain" aria-label="Delete {name}" onclick={() => remove(name)}>✕</button>
          {/if}
        </p>
      {:else}
        <span class="quiet">No saved views yet</span>
      {/each}
    {/snippet}
  </ResourceView>
  {#if session.may("editor")}
    <form onsubmit={(event) => (event.preventDefault(), save(name.trim()))}>
      <input aria-label="Name of the view" placeholder="Name for this view" required bind:value={name} />
      <button class="main">{versionsOf(name.trim()).length ? "Replace" : "Save"}</button>
    </form>
  {/if}
  {#if failure}
    <span class="bad" role="alert">{failure.message}</span>
    {#if failure.status === 409 && named(name.trim()).length}
      <span class="quiet">The list has the other version now.</span>
      <button onclick={saveCopy}>Save as a copy</button>
    {/if}
  {:else if !("last" in view.time) && session.may("editor")}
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

<!-- One dashboard, bundled or stored: its panels, its versions, and the way to the editor. -->
<script lang="ts">
  import { createResource } from "../shared/api/resource.svelte";
  import type { Schema } from "../shared/api/types";
  import FormDialog from "../shared/controls/FormDialog.svelte";
  import { download } from "../shared/csv";
  import { dateTime } from "../shared/format";
  import ResourceView from "../shared/page/ResourceView.svelte";
  import { clock } from "../shared/state/clock.svelte";
  import { preferences } from "../shared/state/preferences.svelte";
  import { view } from "../shared/state/view.svelte";
  import { drafts, NEW, startDraft } from "./edit/drafts.svelte";
  import Frame from "./Frame.svelte";
  import Grid from "./Grid.svelte";
  import { change, load, save, textOfModel, versionsOf, type Loaded } from "./store";

  let { uid }: { uid: string } = $props();

  const version = $derived(view.get("version"));
  const found = createResource((signal) => load(uid, version, signal), { live: false });

  const describe = ({ saved_by, saved_at }: Schema["Revision"]) =>
    `${saved_by} at ${dateTime(saved_at, preferences.zone)}`;

  function edit({ model, stored }: Loaded) {
    if (stored) return startDraft(uid, model, [stored.version]);
    startDraft(NEW, { ...model, uid: undefined, title: `${model.title} (copy)` }, []);
    view.go(view.link(`/dashboards/${NEW}`));
  }
</script>

{#snippet versions(revisions: Schema["Revision"][], shown: string)}
  <ul>
    {#each revisions as revision (revision.version)}
      <li>
        <a href={view.linkHere({ version: revision.version })}>{describe(revision)}</a>
        {#if revision.version === shown}(shown){/if}
      </li>
    {/each}
  </ul>
{/snippet}

{#if drafts.has(uid)}
  {#await import("./edit/Editor.svelte") then { default: Editor }}<Editor {uid} />{/await}
{:else}
  {#if found.data === undefined && found.failure}<h1 tabindex="-1">Dashboard</h1>{/if}
  <ResourceView of={found}>
    {#snippet children(loaded)}
      {const { model, stored } = $derived(loaded)}
      {const isSettled = $derived(
        !stored || (stored.current.length === 1 && stored.current[0]!.version === stored.version),
      )}
      <Frame {model}>
        {#snippet controls()}
          {#if isSettled}<button class="roomy" onclick={() => edit(loaded)}>
              {stored ? "Edit" : "Edit a copy"}
            </button>{/if}
        {/snippet}
        {#snippet notices()}
          {#if stored && !isSettled}
            <div class="notice" role="status">
              {#if stored.current.length > 1}
                These versions were saved at the same time, through different nodes:
                {@render versions(stored.current, stored.version)}
              {:else}
                This is an earlier version. <a href={view.linkHere({ version: undefined })}>
                  Show the current one
                </a>.
              {/if}
              <FormDialog
                name="Keep this version"
                title="Make the shown version the current one"
                submit={async () => {
                  await save(model, versionsOf(stored.current));
                  view.set({ version: undefined });
                  clock.refresh();
                }}
              />
            </div>
          {/if}
        {/snippet}
        {#snippet children(bindings, beat)}
          <Grid {model} {bindings} {beat} />
          {#if !model.panels?.length}<p class="quiet">This dashboard has no panels.</p>{/if}
        {/snippet}
      </Frame>
      <footer class="quiet">
        {#if model.description}<p>{model.description}</p>{/if}
        {#if stored?.ignored.length}
          <details>
            <summary>Parts of this dashboard are ignored</summary>
            <ul>
              {#each stored.ignored as text, at (at)}<li>{text}</li>{/each}
            </ul>
          </details>
        {/if}
        {#if stored}
          <details>
            <summary>Saved by {describe(stored.current[0]!)}</summary>
            {@render versions([...stored.current, ...stored.history], stored.version)}
          </details>
        {/if}
        <div class="actions">
          <button
            class="plain"
            onclick={() => download(`${uid}.json`, textOfModel(model), "application/json")}
          >
            Download JSON
          </button>
          {#if stored}
            <FormDialog
              name="Delete"
              title="Delete “{model.title}” with its history"
              submit={async () => {
                await change({ delete: { uid, replaces: versionsOf(stored.current) } });
                view.go(view.link("/dashboards"));
              }}
            />
          {/if}
        </div>
      </footer>
    {/snippet}
  </ResourceView>
{/if}

<style>
  .notice {
    margin-bottom: 12px;
    padding: 10px 14px;
    border-radius: var(--radius);
    background: var(--warn-ground);
  }
  a {
    text-decoration: underline;
  }
  footer {
    display: grid;
    gap: 4px;
    margin-top: 16px;
    font-size: 13px;
    overflow-wrap: anywhere;
  }
  ul {
    margin: 4px 0;
  }
  summary,
  li {
    padding: 3px 0;
  }
  summary {
    cursor: pointer;
  }
  .actions {
    display: flex;
    gap: 16px;
    min-height: 24px;
  }
</style>

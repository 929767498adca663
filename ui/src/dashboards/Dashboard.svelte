<!-- One dashboard, bundled or stored: its panels, its versions, and the way to the editor. -->
<script lang="ts">
  import { untrack } from "svelte";

  import { createResource } from "../shared/api/resource.svelte";
  import { session } from "../shared/api/session.svelte";
  import type { Schema } from "../shared/api/types";
  import FormDialog from "../shared/controls/FormDialog.svelte";
  import { download } from "../shared/csv";
  import ResourceView from "../shared/page/ResourceView.svelte";
  import { clock } from "../shared/state/clock.svelte";
  import { view } from "../shared/state/view.svelte";
  import { draftLink, drafts, newKey, startDraft } from "./edit/drafts.svelte";
  import LazyEditor from "./edit/LazyEditor.svelte";
  import Frame from "./Frame.svelte";
  import Grid from "./Grid.svelte";
  import { BUNDLED, change, describe, list, load, save, textOfModel, versionsOf, type Loaded } from "./store";

  let { uid }: { uid: string } = $props();

  const version = $derived(view.get("version"));
  let changes = $state(0);
  const found = createResource((signal) => (void changes, load(uid, version, signal)), { live: false });

  // The list is much smaller than most dashboards, and tells when others have saved this one.
  const listed = createResource(async (signal) => (BUNDLED.includes(uid) ? undefined : list(signal)));
  $effect(() => {
    const latest = listed.data?.find((other) => other.uid === uid)?.current;
    untrack(() => {
      const shown = found.data?.stored?.current;
      // An open question is about the versions that are shown.
      if (!listed.data || !shown || document.querySelector("dialog[open]")) return;
      if (`${versionsOf(latest ?? [])}` !== `${versionsOf(shown)}`) changes += 1;
    });
  });

  async function edit(shown: Loaded) {
    if (!shown.stored) {
      startDraft(newKey(uid), { ...shown.model, uid: undefined, title: `${shown.model.title} (copy)` }, []);
      return view.go(draftLink(newKey(uid)));
    }
    // If the latest version cannot be loaded, saving reports any conflict.
    const { model, stored } = await load(uid).catch(() => shown);
    startDraft(uid, model, [stored!.version]);
    view.set({ version: undefined });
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

{#if drafts.has(uid) && !version}
  <LazyEditor key={uid} />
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
          {#if isSettled && !drafts.has(uid) && session.may("editor")}
            <button class="roomy" onclick={() => edit(loaded)}>
              {stored ? "Edit" : "Edit a copy"}
            </button>{/if}
        {/snippet}
        {#snippet notices()}
          {#if drafts.has(uid)}
            <p class="notice" role="status">
              This is the saved version {stored?.version}. <a href={draftLink(uid)}>Return to your draft</a>.
            </p>
          {:else if stored && !isSettled}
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
        {#snippet children(bindings, beat, annotated)}
          <Grid {model} {bindings} {beat} {annotated} />
          {#if !model.panels?.length}<p class="quiet">This dashboard has no panels.</p>{/if}
        {/snippet}
      </Frame>
      <footer class="quiet">
        {#if model.description}<p>{model.description}</p>{/if}
        {#if stored && model.time}
          {const { from, to } = $derived(model.time)}
          {const last = $derived(to === "now" ? /^now-(\d+[smhd])$/.exec(from)?.[1] : undefined)}
          <p>
            The page's time range applies instead of the file's, {from} to {to}.
            {#if last}<a href={view.linkHere({ last, from: undefined, to: undefined })}>
                Show the last {last}
              </a>{/if}
          </p>
        {/if}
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
          {#if stored && !drafts.has(uid)}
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

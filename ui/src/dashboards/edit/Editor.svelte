<!-- Edits a draft of a dashboard. Saving fails if somebody else has saved it in the meantime. -->
<script lang="ts">
  import { untrack } from "svelte";

  import { ApiError } from "../../shared/api/client";
  import Dialog from "../../shared/controls/Dialog.svelte";
  import { clock } from "../../shared/state/clock.svelte";
  import { view } from "../../shared/state/view.svelte";
  import { append, withSections, type Panel, type Section, type Variable } from "../data/model";
  import Frame from "../Frame.svelte";
  import SafePanel from "../panels/SafePanel.svelte";
  import { change, newUid, save, textOfModel, versionsOf } from "../store";
  import { drafts, NEW, startDraft } from "./drafts.svelte";
  import EditableGrid from "./EditableGrid.svelte";
  import PanelForm from "./PanelForm.svelte";
  import VariablesForm from "./VariablesForm.svelte";

  let { uid }: { uid: string } = $props();

  const draft = $state(
    untrack(() => {
      if (!drafts.has(uid)) startDraft(uid, { title: "New dashboard" }, []);
      return drafts.get(uid)!;
    }),
  );

  /** A copy of the panel that is being edited, and the indexes of its old and its new row. */
  let edited = $state<{ panel: Panel; original?: Panel; from: number; to: number }>();
  let settings = $state<{ title: string; description: string; variables: Variable[] }>();
  /** Counts the changes after which gridstack must start over. */
  let layouts = $state(0);
  let failure = $state.raw<ApiError>();
  let isSaving = $state(false);

  const copyOf = <T,>(value: T) => JSON.parse(JSON.stringify(value)) as T;

  function remove({ panels }: Section, panel: Panel) {
    panels.splice(panels.indexOf(panel), 1);
    layouts += 1;
  }

  function add(section: Section, panel: Panel) {
    append(section, panel);
    layouts += 1;
  }

  function applyPanel() {
    const { panel, original, from, to } = edited!;
    if (original) remove(draft.sections[from]!, original);
    if (original && from === to) draft.sections[to]!.panels.push(panel);
    else add(draft.sections[to]!, panel);
  }

  function applySettings() {
    const { title, description, variables } = settings!;
    draft.model = { ...draft.model, title, description, templating: { list: variables } };
  }

  /** Its panels move to the row above. */
  function removeRow(index: number) {
    for (const panel of draft.sections.splice(index, 1)[0]!.panels) append(draft.sections[index - 1]!, panel);
    layouts += 1;
  }

  function leave(path: string) {
    drafts.delete(uid);
    if (uid === NEW) view.go(view.link(path), { replace: true });
    else clock.refresh();
  }

  async function submit(isForced: boolean) {
    [failure, isSaving] = [undefined, true];
    try {
      const model = withSections(
        { ...draft.model, uid: uid === NEW ? newUid(draft.model.title) : uid },
        draft.sections,
      );
      const check = isForced && (await change({ save: { json: textOfModel(model), dry_run: true } }));
      leave(`/dashboards/${(await save(model, check ? versionsOf(check.others) : draft.replaces)).id}`);
    } catch (error) {
      if (!(error instanceof ApiError)) throw error;
      failure = error;
    } finally {
      isSaving = false;
    }
  }

  function openSettings() {
    const { title, description = "", templating } = draft.model;
    settings = { title, description, variables: copyOf(templating?.list ?? []) };
  }

  function openNewPanel() {
    const last = draft.sections.length - 1;
    edited = { panel: { type: "timeseries", title: "" }, from: last, to: last };
  }
</script>

<Frame model={draft.model}>
  {#snippet controls()}
    <button onclick={() => leave("/dashboards")}>Discard</button>
    <button class="main" disabled={isSaving} onclick={() => submit(false)}>Save</button>
  {/snippet}
  {#snippet notices()}
    {#if failure}
      <p class="failure" role="alert">
        Not saved: {failure.message}. {failure.advice}
        {#if failure.status === 409}
          <button class="plain" onclick={() => submit(true)}>Replace it with my version</button>
        {/if}
      </p>
    {/if}
    <div class="tools">
      <button onclick={openNewPanel}>Add panel</button>
      <button onclick={() => draft.sections.push({ row: { type: "row", title: "Row" }, panels: [] })}>
        Add row
      </button>
      <button onclick={openSettings}>Title and variables</button>
    </div>
  {/snippet}
  {#snippet children(bindings, beat)}
    {#key layouts}
      {#each draft.sections as section, index (section)}
        {#if section.row}
          <div class="tools">
            <input aria-label="Title of row {index}" bind:value={section.row.title} />
            <label><input type="checkbox" bind:checked={section.row.collapsed} /> Collapsed</label>
            <button class="plain" onclick={() => removeRow(index)}>Remove row</button>
          </div>
        {/if}
        <EditableGrid panels={section.panels}>
          {#snippet children(panel)}
            <SafePanel {panel} {bindings} {beat}>
              <button
                onclick={() => (edited = { panel: copyOf(panel), original: panel, from: index, to: index })}
              >
                Edit
              </button>
              <button onclick={() => add(section, { ...copyOf(panel), id: undefined })}>Duplicate</button>
              <button onclick={() => remove(section, panel)}>Remove</button>
            </SafePanel>
          {/snippet}
        </EditableGrid>
      {/each}
    {/key}
    {#if edited}
      <Dialog title="Panel" name="Apply" isWide submit={applyPanel} close={() => (edited = undefined)}>
        <PanelForm bind:panel={edited.panel} {bindings} />
        {#if draft.sections.length > 1}
          <label>
            Row
            <select bind:value={edited.to}>
              {#each draft.sections as { row }, index (index)}<option value={index}>
                  {row?.title ?? "(top)"}
                </option>{/each}
            </select>
          </label>
        {/if}
      </Dialog>
    {/if}
  {/snippet}
</Frame>

{#if settings}
  <Dialog
    title="Title and variables"
    name="Apply"
    isWide
    submit={applySettings}
    close={() => (settings = undefined)}
  >
    <label>Title <input required bind:value={settings.title} /></label>
    <label>Description <input bind:value={settings.description} /></label>
    <VariablesForm bind:variables={settings.variables} />
  </Dialog>
{/if}

<style>
  .tools,
  .tools label {
    display: flex;
    flex-wrap: wrap;
    align-items: center;
    gap: 8px;
  }
  .tools {
    margin-bottom: 12px;
  }
  .failure {
    margin-bottom: 12px;
    padding: 10px 14px;
    border-radius: var(--radius);
    background: var(--bad-ground);
  }
</style>

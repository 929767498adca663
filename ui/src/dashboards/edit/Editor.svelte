<!-- Edits a draft of a dashboard. Saving fails if somebody else has saved it in the meantime. -->
<script lang="ts">
  import { untrack } from "svelte";

  import { ApiError } from "../../shared/api/client";
  import Dialog from "../../shared/controls/Dialog.svelte";
  import { ask } from "../../shared/controls/question";
  import { clock } from "../../shared/state/clock.svelte";
  import { view } from "../../shared/state/view.svelte";
  import { dashboardPath, SEPARATOR } from "../data/links";
  import { append, newTarget, typeOf, withSections, type Panel, type Section } from "../data/model";
  import { scopesOf } from "../data/repeats";
  import { defaultsOf, setDefaults } from "../data/variables";
  import Frame from "../Frame.svelte";
  import SafePanel from "../panels/SafePanel.svelte";
  import { change, newUid, save, textOfModel } from "../store";
  import { copyOf, drafts, isChanged, isNew, startDraft } from "./drafts.svelte";
  import EditableGrid from "./EditableGrid.svelte";
  import PanelForm from "./PanelForm.svelte";
  import SaveFailure from "./SaveFailure.svelte";
  import VariablesForm from "./VariablesForm.svelte";

  let props: { key: string } = $props();

  const key = untrack(() => props.key);
  const draft = $state(
    untrack(() => {
      if (!drafts.has(key)) startDraft(key, { title: "New dashboard" }, []);
      return drafts.get(key)!;
    }),
  );

  /** Counts the changes after which gridstack must start over. */
  let layouts = $state(0);
  let failure = $state.raw<ApiError>();
  let isSaving = $state(false);
  /** The content of the form when it was opened. Unknown after a reload. */
  let opened = "";
  /** A copy keeps its UID, so that saving again after a lost response makes no second one. */
  let copyUid = "";

  const formContent = () => JSON.stringify([draft.edited, draft.settings]);
  const mayCancel = async () =>
    formContent() === opened || ask("Discard what you entered in this form?", "Discard");

  function remove({ panels }: Section, at: number) {
    panels.splice(at, 1);
    layouts += 1;
  }

  async function removePanel(section: Section, panel: Panel) {
    if (await ask(`Remove the panel “${panel.title ?? ""}”?`, "Remove"))
      remove(section, section.panels.indexOf(panel));
  }

  function add(section: Section, panel: Panel) {
    append(section, panel);
    layouts += 1;
  }

  const withQuery = (panel: Panel): Panel =>
    panel.targets?.length || typeOf(panel) === "text"
      ? panel
      : { ...panel, targets: [{ ...newTarget("promql", ""), refId: "A" }] };

  function openPanel(panel: Panel, row: number, at?: number) {
    draft.edited = { panel: withQuery(copyOf(panel)), from: row, to: row, at };
    opened = formContent();
  }

  function applyPanel() {
    const { panel, from, to, at } = draft.edited!;
    if (at !== undefined) remove(draft.sections[from]!, at);
    if (at !== undefined && from === to) draft.sections[to]!.panels.splice(at, 0, panel);
    else add(draft.sections[to]!, panel);
  }

  function openSettings() {
    const { title, description = "", templating } = draft.model;
    draft.settings = { title, description, variables: copyOf(templating?.list ?? []) };
    opened = formContent();
  }

  function applySettings() {
    const { title, description, variables } = draft.settings!;
    draft.model = { ...draft.model, title, description, templating: { list: variables } };
  }

  /** The variables whose selected values are not their defaults. */
  const reselected = $derived(
    (draft.model.templating?.list ?? []).flatMap((variable) => {
      const text = view.get(`var-${variable.name}`);
      return text && text !== defaultsOf(variable).join(SEPARATOR)
        ? { variable, values: text.split(SEPARATOR) }
        : [];
    }),
  );

  function keepSelection() {
    for (const { variable, values } of reselected) setDefaults(variable, values);
  }

  async function removeRow(index: number) {
    const { title = "" } = draft.sections[index]!.row!;
    const question = `Remove the row “${title}”? Its panels move to the one above.`;
    if (!(await ask(question, "Remove"))) return;
    for (const panel of draft.sections.splice(index, 1)[0]!.panels) append(draft.sections[index - 1]!, panel);
    layouts += 1;
  }

  function leave(path: string) {
    drafts.delete(key);
    if (path === dashboardPath(key)) clock.refresh();
    else view.go(view.link(path), { replace: true });
  }

  async function discard() {
    if (isChanged(draft) && !(await ask(`Discard your changes to “${draft.model.title}”?`, "Discard")))
      return;
    leave(isNew(key) ? "/dashboards" : dashboardPath(key));
  }

  async function submit(replaces: string[], changes = {}) {
    if (isSaving) return;
    [failure, isSaving] = [undefined, true];
    draft.model.uid ??= newUid(draft.model.title);
    const model = withSections({ ...draft.model, ...changes }, draft.sections);
    try {
      leave(dashboardPath((await save(model, replaces)).id));
    } catch (error) {
      if (!(error instanceof ApiError)) throw error;
      const check =
        error.status === 409 &&
        model.uid === draft.model.uid &&
        change({ save: { json: textOfModel(model), dry_run: true } });
      // If the other versions cannot be listed, the refusal is all that there is to show.
      const found = check ? await check.catch(() => undefined) : undefined;
      if (found) draft.conflict = found.others;
      else failure = error;
    } finally {
      isSaving = false;
    }
  }

  function saveCopy() {
    const title = `${draft.model.title} (copy)`;
    void submit([], { title, uid: (copyUid ||= newUid(title)) });
  }
</script>

<Frame
  model={{
    ...draft.model,
    panels: draft.sections.flatMap(({ row, panels }) => (row ? [row, ...panels] : panels)),
  }}
>
  {#snippet controls()}
    <button onclick={discard}>Discard</button>
    <button class="main" disabled={isSaving} onclick={() => submit(draft.replaces)}>Save</button>
  {/snippet}
  {#snippet notices()}
    <SaveFailure {draft} {failure} replace={submit} {saveCopy} />
    <div class="tools">
      <button onclick={() => openPanel({ type: "timeseries", title: "" }, draft.sections.length - 1)}>
        Add panel
      </button>
      <button onclick={() => draft.sections.push({ row: { type: "row", title: "Row" }, panels: [] })}>
        Add row
      </button>
      <button onclick={openSettings}>Title and variables</button>
      {#if reselected.length}<button onclick={keepSelection}>
          Make the selected values the defaults
        </button>{/if}
    </div>
  {/snippet}
  {#snippet children(all, beat, annotated)}
    <!-- What is repeated is edited with its first value. -->
    {const scopeOf = (row: Panel | undefined, panel: Panel) => scopesOf(panel, scopesOf(row, all)[0]!)[0]!}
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
            <SafePanel {panel} bindings={scopeOf(section.row, panel)} {beat} {annotated}>
              <button onclick={() => openPanel(panel, index, section.panels.indexOf(panel))}>Edit</button>
              <button onclick={() => add(section, { ...copyOf(panel), id: undefined })}>Duplicate</button>
              <button onclick={() => removePanel(section, panel)}>Remove</button>
            </SafePanel>
          {/snippet}
        </EditableGrid>
      {/each}
    {/key}
    {#if draft.edited}
      <Dialog
        title="Panel"
        name="Apply"
        isWide
        submit={applyPanel}
        {mayCancel}
        close={() => (draft.edited = undefined)}
      >
        <PanelForm
          bind:panel={draft.edited.panel}
          bindings={scopeOf(draft.sections[draft.edited.to]?.row, draft.edited.panel)}
        />
        {#if draft.sections.length > 1}
          <label>
            Row
            <select bind:value={draft.edited.to}>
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

{#if draft.settings}
  <Dialog
    title="Title and variables"
    name="Apply"
    isWide
    submit={applySettings}
    {mayCancel}
    close={() => (draft.settings = undefined)}
  >
    <label>Title <input required bind:value={draft.settings.title} /></label>
    <label>Description <input bind:value={draft.settings.description} /></label>
    <VariablesForm bind:variables={draft.settings.variables} />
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
</style>

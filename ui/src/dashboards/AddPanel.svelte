<!-- Adds the chart in the URL to a dashboard. The menu of every panel leads here. -->
<script lang="ts">
  import { ApiError } from "../shared/api/client";
  import { createResource } from "../shared/api/resource.svelte";
  import { LANGUAGES, type Language } from "../shared/charts/query";
  import Heading from "../shared/page/Heading.svelte";
  import ResourceView from "../shared/page/ResourceView.svelte";
  import { view } from "../shared/state/view.svelte";
  import { trusted } from "./data/interpolate";
  import { dashboardPath, UI_VARIABLE } from "./data/links";
  import {
    append,
    newTarget,
    sectionsOf,
    withSections,
    type Model,
    type Panel,
    type Section,
  } from "./data/model";
  import { copyOf, draftLink, drafts, isChanged, isNew } from "./edit/drafts.svelte";
  import SafePanel from "./panels/SafePanel.svelte";
  import { list, load, newUid, save } from "./store";

  function fromUrl(): Panel {
    try {
      return { ...(JSON.parse(view.get("model")) as Panel) };
    } catch {
      const language = Object.hasOwn(LANGUAGES, view.get("language"))
        ? (view.get("language") as Language)
        : "promql";
      const legendFormat = view.get("legend") || undefined;
      const target = { refId: "A", ...newTarget(language, view.get("query")), legendFormat };
      const omitted = {
        id: "filterFieldsByName",
        options: { exclude: { names: view.get("omitted").split("\n") } },
      };
      const fieldConfig = { defaults: { unit: view.get("unit") || undefined } };
      return {
        type: "timeseries",
        title: view.get("title"),
        datasource: target.datasource,
        targets: [target],
        interval: view.get("step") || undefined,
        fieldConfig,
        transformations: view.get("omitted") ? [omitted] : undefined,
      };
    }
  }

  const panel = $state(fromUrl());
  const bindings = new Map([[UI_VARIABLE, trusted("")]]);
  const stored = createResource(list, { live: false });
  let uid = $state("");
  let title = $state("My dashboard");
  let failure = $state("");
  let isSaving = $state(false);

  /** It keeps its UID, so that adding again after a lost response makes no second dashboard. */
  const ownUid = $derived(newUid(title));

  const addTo = (sections: Section[]) =>
    append(
      sections.findLast(({ row }) => !row?.collapsed)!,
      copyOf(panel),
    );

  async function submit(event: SubmitEvent) {
    event.preventDefault();
    const draft = drafts.get(uid);
    if (draft && (isNew(uid) || isChanged(draft))) {
      addTo(draft.sections);
      return view.go(draftLink(uid), { replace: true });
    }
    [failure, isSaving] = ["", true];
    try {
      const found = uid ? await load(uid) : undefined;
      const model: Model = found?.model ?? { uid: ownUid, title };
      const sections = sectionsOf(model);
      addTo(sections);
      const { id } = await save(withSections(model, sections), found?.stored ? [found.stored.version] : []);
      // A draft without changes would hide the panel.
      drafts.delete(id);
      view.go(view.link(dashboardPath(id)), { replace: true });
    } catch (error) {
      if (!(error instanceof ApiError)) throw error;
      failure = `${error.message.replace(/\.$/, "")}. ${error.advice}`;
    } finally {
      isSaving = false;
    }
  }
</script>

<Heading title="Add to dashboard" />
<div class="preview"><SafePanel {panel} {bindings} /></div>
<ResourceView of={stored}>
  {#snippet children(all)}
    <form onsubmit={submit}>
      <label>Panel title <input required bind:value={panel.title} /></label>
      <label>
        Dashboard
        <select bind:value={uid}>
          <option value="">A new dashboard</option>
          {#each [...drafts].filter(([key]) => isNew(key)) as [key, { model }] (key)}
            <option value={key}>{model.title} (draft)</option>
          {/each}
          {#each all as { uid, title } (uid)}<option value={uid}>{title}</option>{/each}
        </select>
      </label>
      {#if !uid}<label>Its title <input required bind:value={title} /></label>{/if}
      <button class="main" disabled={isSaving}>Add</button>
    </form>
  {/snippet}
</ResourceView>
{#if failure}<p class="bad" role="alert">{failure}</p>{/if}

<style>
  .preview {
    max-width: 900px;
    height: 300px;
  }
  form {
    display: flex;
    flex-wrap: wrap;
    align-items: end;
    gap: 12px;
    margin: 12px 0;
  }
  label {
    display: grid;
    gap: 4px;
  }
  select {
    max-width: 300px;
  }
</style>

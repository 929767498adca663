<!-- The stored and the bundled dashboards, and the import of Grafana's files. -->
<script lang="ts">
  import { ApiError } from "../shared/api/client";
  import { createResource } from "../shared/api/resource.svelte";
  import { session } from "../shared/api/session.svelte";
  import FormDialog from "../shared/controls/FormDialog.svelte";
  import { ask } from "../shared/controls/question";
  import SearchBox from "../shared/controls/SearchBox.svelte";
  import Table from "../shared/controls/Table.svelte";
  import { dateTime } from "../shared/format";
  import Empty from "../shared/page/Empty.svelte";
  import Heading from "../shared/page/Heading.svelte";
  import Panel from "../shared/page/Panel.svelte";
  import ResourceView from "../shared/page/ResourceView.svelte";
  import { clock } from "../shared/state/clock.svelte";
  import { preferences } from "../shared/state/preferences.svelte";
  import { view } from "../shared/state/view.svelte";
  import { dashboardPath } from "./data/links";
  import { draftLink, drafts, isChanged, NEW } from "./edit/drafts.svelte";
  import { BUNDLED, change, describe, list, load, versionsOf } from "./store";

  const stored = createResource(list);
  const bundled = createResource(
    () => Promise.all(BUNDLED.map(async (uid) => ({ ...(await load(uid)).model, uid }))),
    { live: false },
  );
  const unsaved = $derived([...drafts].filter(([, draft]) => isChanged(draft)));
  const isFound = ({ title }: { title: string }) =>
    title.toLowerCase().includes(view.get("find").toLowerCase());

  async function importFile(form: FormData) {
    const json = (await (form.get("file") as File).text()) || `${form.get("json")}`;
    if (!json.trim()) throw new ApiError("Choose a JSON file, or paste its text.", "");
    const { id: uid, others } = await change({ save: { json, dry_run: true } });
    const title = stored.data?.find((other) => other.uid === uid)?.title ?? uid;
    const authors = others.map(describe).join(" and ");
    const question = `Replace “${title}”, which has the same UID and was saved by ${authors}?`;
    if (others.length && !(await ask(question, "Replace"))) {
      throw new ApiError("Not imported. To keep both dashboards, give this one another uid.", "");
    }
    const { id, ignored } = await change({ save: { json, replaces: versionsOf(others) } });
    clock.refresh();
    return [
      `Saved as ${id}. ${ignored.length ? "Ignored:" : "Nothing is ignored."}`,
      ...ignored.map((text) => `• ${text}`),
    ];
  }
</script>

<Heading title="Dashboards">
  {#snippet controls()}
    <SearchBox label="Find dashboards" />
    <FormDialog name="Import" title="Import a Grafana dashboard" isPlain={false} submit={importFile}>
      <label>JSON file <input type="file" name="file" accept=".json,application/json" /></label>
      <label>Or its text <textarea class="code" name="json" rows="8" spellcheck="false"></textarea></label>
    </FormDialog>
    {#if session.may("editor")}
      <a class="button" href={view.link(`/dashboards/${NEW}`)}>New dashboard</a>
    {/if}
  {/snippet}
</Heading>

<div class="stack">
  {#if unsaved.length}
    <Panel title="Unsaved drafts" about="only in this tab">
      <ul>
        {#each unsaved as [key, { model }] (key)}<li><a href={draftLink(key)}>{model.title}</a></li>{/each}
      </ul>
    </Panel>
  {/if}
  <Panel>
    <ResourceView of={stored}>
      {#snippet children(all)}
        {#if all.some(isFound)}
          <Table
            label="Dashboards"
            rows={all.filter(isFound)}
            key={({ uid }) => uid}
            order="title"
            columns={[
              { key: "title", name: "Title", by: ({ title }) => title },
              { key: "by", name: "Saved by", class: "roomy", by: ({ current }) => current[0]?.saved_by },
              { key: "at", name: "Saved", class: "number roomy", by: ({ current }) => current[0]?.saved_at },
            ]}
          >
            {#snippet row({ uid, title, current })}
              <th scope="row">
                <a href={view.link(dashboardPath(uid))}>{title}</a>
                {#if current.length > 1}<small class="warn">conflicting versions</small>{/if}
              </th>
              <td class="roomy quiet">{current[0]!.saved_by}</td>
              <td class="number roomy quiet">{dateTime(current[0]!.saved_at, preferences.zone)}</td>
            {/snippet}
          </Table>
        {:else}
          <Empty title={all.length ? "No dashboard matches" : "No dashboards yet"} hasTime={false}>
            <p>Choose “Add to dashboard” in the menu of any chart, or import one from Grafana.</p>
          </Empty>
        {/if}
      {/snippet}
    </ResourceView>
  </Panel>
  <Panel title="Bundled" about="the same files work in Grafana">
    <ResourceView of={bundled}>
      {#snippet children(all)}
        <ul>
          {#each all.filter(isFound) as { uid, title, description } (uid)}
            <li>
              <a href={view.link(dashboardPath(uid))}>{title}</a> <span class="quiet">{description}</span>
            </li>
          {/each}
        </ul>
      {/snippet}
    </ResourceView>
  </Panel>
</div>

<style>
  .stack {
    display: grid;
    grid-template-columns: minmax(0, 1fr);
    gap: 12px;
  }
  ul {
    display: grid;
    grid-template-columns: auto 1fr;
    gap: 8px 20px;
    margin: 0;
    padding: 4px 14px 14px;
  }
  li {
    display: grid;
    grid-column: 1 / -1;
    grid-template-columns: subgrid;
  }
</style>

<!-- Creates, changes or removes an objective, and shows when its alert would have fired in the last day. -->
<script lang="ts">
  import { post, query } from "../../shared/api/client";
  import { createResource } from "../../shared/api/resource.svelte";
  import { text } from "../../shared/api/rows";
  import { session } from "../../shared/api/session.svelte";
  import type { Schema } from "../../shared/api/types";
  import Chart from "../../shared/charts/Chart.svelte";
  import { ask } from "../../shared/controls/question";
  import { quoted } from "../../shared/filter/filter";
  import { longDuration } from "../../shared/format";
  import Heading from "../../shared/page/Heading.svelte";
  import Panel from "../../shared/page/Panel.svelte";
  import ResourceView from "../../shared/page/ResourceView.svelte";
  import { clock } from "../../shared/state/clock.svelte";
  import { view } from "../../shared/state/view.svelte";

  const DAY_SECONDS = 86_400;
  const SUGGESTIONS_MAX = 1_000;

  const isDefault = $derived(Boolean(view.get("default")));
  /** The target and days that the stored objective had when this form was opened. */
  const saved = $derived(view.get("saved"));
  /** Its service, endpoint, method and latency identify an objective, so they cannot be changed. */
  const exists = $derived(Boolean(saved) && !isDefault);
  const objective: Schema["Objective"] = $derived({
    service: view.get("service"),
    endpoint: view.get("endpoint"),
    method: view.get("method"),
    latency_ms: Number(view.get("latency")) || null,
    target: Math.round(Number(view.get("target") || 99.9) * 1e8) / 1e10,
    window_days: Number(view.get("days") || 30),
  });

  const names = (tag: string, condition = "") =>
    `SELECT ${tag} AS name FROM application WHERE time > now() - 3600 ${condition}
GROUP BY name ORDER BY Sum(request) DESC LIMIT ${SUGGESTIONS_MAX}`;
  const service = $derived(objective.service);
  const services = createResource((signal) => query(names("auto_service"), signal), { live: false });
  const endpoints = createResource(
    async (signal) => service && query(names("endpoint", `AND auto_service = ${quoted(service)}`), signal),
    { live: false },
  );
  const preview = createResource(
    async (signal) =>
      service && post<Schema["ObjectivePreview"]>("/v1/objectives/preview", objective, signal),
    { live: false },
  );

  let failure = $state("");
  async function change(body: Schema["ObjectiveChange"]) {
    try {
      await post("/v1/objectives", body);
      view.go(view.link("/slos"));
    } catch (error) {
      failure = error instanceof Error ? error.message : `${error}`;
    }
  }
  function submit(event: SubmitEvent) {
    event.preventDefault();
    const [target = 0, window_days = 0] = saved.split(" ").map(Number);
    void change({ replace: { old: saved ? { ...objective, target, window_days } : null, new: objective } });
  }
  async function remove() {
    const removed = objective;
    if (await ask(`Remove this objective of ${removed.service}?`, "Remove"))
      await change({ remove: removed });
  }
  const field = (name: string, usual = "") => ({
    name,
    value: view.get(name) || usual,
    onchange: ({ currentTarget }: { currentTarget: HTMLInputElement }) =>
      view.set({ [name]: currentTarget.value }, { replace: true }),
  });
</script>

<Heading title={isDefault ? "Default objective" : exists ? "Objective" : "New objective"} />
<div class="page">
  <Panel>
    <form onsubmit={submit}>
      {#if !isDefault}
        <label>Service <input {...field("service")} list="services" required readonly={exists} /></label>
        <label>
          Endpoint <input {...field("endpoint")} list="endpoints" placeholder="all" readonly={exists} />
        </label>
        <label>Method <input {...field("method")} placeholder="all" readonly={exists} /></label>
        <label>
          Latency in ms
          <input
            {...field("latency")}
            type="number"
            min="1"
            placeholder="none: count errors"
            readonly={exists}
          />
        </label>
        {#each [["services", services.data], ["endpoints", endpoints.data]] as const as [id, result] (id)}
          <datalist {id}>
            {#each result ? result.rows : [] as row, at (at)}<option value={text(row, "name")}
              ></option>{/each}
          </datalist>
        {/each}
      {/if}
      <label>
        Target in % <input
          {...field("target", "99.9")}
          type="number"
          min="0"
          max="99.9999"
          step="any"
          required
        />
      </label>
      <label>Days <input {...field("days", "30")} type="number" min="1" max="90" required /></label>
      <div class="actions">
        {#if session.may("editor")}
          <button class="main">Save</button>
          {#if exists}<button type="button" onclick={remove}>Remove</button>{/if}
        {/if}
        <a href={view.link("/slos")}>Cancel</a>
      </div>
      {#if failure}<p class="bad" role="alert">{failure}</p>{/if}
    </form>
  </Panel>
  <ResourceView of={preview}>
    {#snippet children(data)}
      {#if data}
        {const seconds = $derived(data.firing.reduce((sum, { from, to }) => sum + to - from, 0))}
        <Panel title="Preview" about="bad requests in the last day">
          <p role="status">
            {#if !data.times.length}
              There were no such requests. Check the names.
            {:else if data.firing.length}
              The alert would have fired {data.firing.length === 1 ? "once" : `${data.firing.length} times`},
              for {longDuration(seconds)}.
            {:else}
              The alert would not have fired.
            {/if}
          </p>
          <Chart
            label="Share of bad requests"
            times={data.times}
            series={[{ name: "Bad requests", values: data.bad_ratios }]}
            unit="percentunit"
            within={{
              from: Math.max(clock.now() - DAY_SECONDS, (data.times[0] ?? 0) - 600),
              to: clock.now(),
            }}
            marked={data.firing}
            thresholds={[{ value: 1 - objective.target }]}
          />
        </Panel>
      {/if}
    {/snippet}
  </ResourceView>
</div>

<style>
  .page {
    display: grid;
    grid-template-columns: minmax(0, 1fr);
    gap: var(--gap);
  }
  form {
    display: grid;
    grid-template-columns: repeat(auto-fill, minmax(180px, 1fr));
    gap: 12px;
    padding: 14px;
  }
  label {
    display: grid;
    gap: 4px;
  }
  input {
    min-width: 0;
  }
  .actions,
  form p {
    display: flex;
    grid-column: 1 / -1;
    gap: 12px;
    align-items: center;
  }
  p[role="status"] {
    padding: 0 14px 8px;
  }
</style>

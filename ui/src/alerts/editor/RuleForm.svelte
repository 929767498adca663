<!-- The form of an alerting rule, beside a preview of when it would have fired. -->
<script lang="ts">
  import { untrack } from "svelte";

  import { ApiError, post } from "../../shared/api/client";
  import { unitOf } from "../../shared/api/prometheus";
  import { createResource, type Resource } from "../../shared/api/resource.svelte";
  import { session } from "../../shared/api/session.svelte";
  import ChartPanel from "../../shared/charts/ChartPanel.svelte";
  import { LANGUAGES } from "../../shared/charts/query";
  import FormDialog from "../../shared/controls/FormDialog.svelte";
  import { dateTime, longDuration } from "../../shared/format";
  import ResourceView from "../../shared/page/ResourceView.svelte";
  import { clock } from "../../shared/state/clock.svelte";
  import { preferences } from "../../shared/state/preferences.svelte";
  import { view } from "../../shared/state/view.svelte";
  import { alerting, type Rule } from "../alerts";
  import { alertsOf, preview, previewed, type Preview } from "./preview";
  import {
    conditionOf,
    fileOf,
    freeGroup,
    OPERATORS,
    ruleSql,
    textOf,
    typedUnit,
    type Condition,
  } from "./rules";

  let props: { original?: Rule } = $props();

  const RULE_LANGUAGES = ["promql", "logql", "sql"] as const;
  const DURATIONS = [0, 60, 120, 300, 600, 900, 1_800, 3_600];
  const SEVERITIES = ["warning", "critical", "info", ""];
  const LISTED_MAX = 8;

  /** The rule as it was when the form was opened, which a refresh must not replace. */
  const original = untrack(() => props.original);
  const language =
    RULE_LANGUAGES.find((it) => it === (original?.language ?? view.get("language"))) ?? "promql";
  const query =
    language === "sql" ? ruleSql(view.get("query"), view.get("omitted").split("\n")) : view.get("query");
  /** A new rule has no threshold until the user has seen the chart. */
  let condition = $state<Omit<Condition, "threshold"> & { threshold: number | null }>(
    original ? conditionOf(language, original.query) : { language, query, operator: ">", threshold: null },
  );
  let name = $state(
    original?.name ??
      view.get("title").replace(/[^\p{L}\p{N}]+(.?)/gu, (_, next: string) => next.toUpperCase()),
  );
  let forSeconds = $state(original?.for_seconds ?? 300);
  let severity = $state(original ? (original.labels.severity ?? "") : "warning");
  let summary = $state(original?.annotations.summary ?? "");
  let failure = $state("");
  let isSaving = $state(false);

  const timing = $derived({
    interval_seconds: original?.interval_seconds ?? 60,
    keep_firing_seconds: original?.keep_firing_seconds ?? 0,
    for_seconds: forSeconds,
  });
  const isComplete = $derived(!condition.operator || condition.threshold !== null);
  const complete = $derived({
    ...condition,
    operator: isComplete ? condition.operator : "",
    threshold: condition.threshold ?? 0,
  } as Condition);
  /** As text, so that an equal condition starts no new preview. */
  const asked = $derived(JSON.stringify(previewed(complete)));
  let shown = "";
  const found: Resource<Preview | undefined> = createResource(
    async (signal) => {
      const wanted = JSON.parse(asked) as Condition;
      if (!wanted.query.trim()) return undefined;
      // That of another query must not pass for an earlier state of this one.
      if (asked !== shown) found.data = undefined;
      shown = asked;
      return preview(wanted, timing, clock.range(view.time), clock.now(), signal);
    },
    { live: false },
  );
  const unit = $derived(
    (condition.query === query && view.get("unit")) || found.data?.unit || unitOf(condition.query),
  );

  const typed = $derived(typedUnit(unit));
  const scaled = (value: number | null, factor: number) =>
    value === null ? null : Number((value * factor).toPrecision(15));

  const withEntry = (entries: Record<string, string> = {}, key: string, value: string) =>
    Object.fromEntries(
      Object.entries({ ...entries, [key]: value }).filter(([name, text]) => text || name !== key),
    );
  const definition = ({ name, query, for_seconds, labels, annotations }: Rule) =>
    JSON.stringify([name, query, for_seconds, labels, annotations]);

  /** The API replaces whole files, so this sends the other rules of the file back as they are now. */
  async function write(isRemoved: boolean) {
    const { rules } = await alerting(new AbortController().signal);
    const unfiled = rules.filter((it) => !it.file);
    const taken = unfiled.map((it) => it.group);
    const { file = "", group = freeGroup(name, taken) } = original ?? {};
    const others = rules.filter((it) => it.file === file && (file || it.group === group));
    const current = others.find(({ id }) => id === original?.id);
    if (original && (!current || definition(current) !== definition(original))) {
      throw new ApiError("Somebody has changed this rule", "Reload the page.");
    }
    if (!isRemoved && name !== original?.name && unfiled.some((it) => it.name === name)) {
      throw new ApiError(`A rule named ${name} exists`, "Choose another name.");
    }
    // Without an offset, a rule that becomes SQL would take the rows that are on their way for a lull.
    const keepsOffset = current && (current.offset_seconds > 0 || current.language === condition.language);
    const rule = {
      ...(current ?? { group, kind: "alerting" as const, offset_seconds: 0, limit: 0, ...timing }),
      name,
      language: condition.language,
      query: textOf(complete),
      for_seconds: forSeconds,
      labels: withEntry(current?.labels, "severity", severity),
      annotations: withEntry(current?.annotations, "summary", summary),
    };
    if (!isRemoved) {
      // Without the threshold, an error is about the text that the user typed.
      const bare = fileOf([{ ...rule, query: condition.query }]);
      await post("/v1/alerts", { apply_rules: { yaml: bare, file: "", dry_run: true } });
    }
    const all = current
      ? others.map((it) => (it === current ? rule : it)).filter((it) => !isRemoved || it !== rule)
      : [rule];
    const yaml = fileOf(all, keepsOffset || isRemoved ? undefined : group);
    await post(
      "/v1/alerts",
      all.length ? { apply_rules: { yaml, file } } : { remove_group: { name: group, file } },
    );
    view.go(view.link("/alerts/rules", { rule: isRemoved ? undefined : name }));
  }

  async function submit(event: SubmitEvent) {
    event.preventDefault();
    [failure, isSaving] = ["", true];
    try {
      await write(false);
    } catch (error) {
      if (!(error instanceof ApiError)) throw error;
      // The position is in a file that the user has not seen.
      const reason = error.message.replace(/^line \d+, column \d+: /, "").replace(`rule ${name}: `, "");
      failure = `${reason}. ${error.advice}`;
    } finally {
      isSaving = false;
    }
  }
</script>

<div class="columns">
  <div>
    <form onsubmit={submit} oninput={() => (failure = "")}>
      <label>
        Language
        <select bind:value={condition.language}>
          {#each RULE_LANGUAGES as value (value)}<option {value}>{LANGUAGES[value]}</option>{/each}
        </select>
      </label>
      <label>
        Query
        <textarea
          class="code"
          rows="6"
          required
          spellcheck="false"
          value={condition.query}
          onchange={({ currentTarget }) => (condition.query = currentTarget.value)}></textarea>
        {#if condition.language === "sql"}
          <span class="quiet">Name the number <code>AS value</code>. The other columns become labels.</span>
        {/if}
      </label>
      <div class="line">
        <label>
          Fire when it
          <select bind:value={condition.operator}>
            {#each Object.entries(OPERATORS) as [value, { name }] (value)}<option {value}>
                {name}
              </option>{/each}
          </select>
        </label>
        {#if condition.operator}
          <label>
            Threshold {typed.name && `in ${typed.name}`}
            <input
              type="number"
              step="any"
              required
              bind:value={
                () => scaled(condition.threshold, 1 / typed.size),
                (value) => (condition.threshold = scaled(value, typed.size))
              }
            />
          </label>
        {/if}
        <label>
          For
          <select bind:value={forSeconds}>
            {#each new Set([...DURATIONS, original?.for_seconds ?? 0]) as value (value)}
              <option {value}>{longDuration(value)}</option>
            {/each}
          </select>
        </label>
      </div>
      <div class="line">
        <label>Name <input required bind:value={name} /></label>
        <label>
          Severity
          <select bind:value={severity}>
            {#each new Set([...SEVERITIES, original?.labels.severity ?? ""]) as value (value)}
              <option {value}>{value || "(none)"}</option>
            {/each}
          </select>
        </label>
      </div>
      <label>
        Summary <input placeholder={"{{ $labels.service }} is at {{ $value }}"} bind:value={summary} />
      </label>
      {#if original?.file}<p class="warn">
          Applying the file {original.file} again will undo this edit.
        </p>{/if}
      {#if failure}<p class="bad" role="alert">{failure}</p>{/if}
      <p>
        {#if session.may("editor")}<button class="main" disabled={isSaving}>Save</button>{/if}
        <a class="button" href={view.link("/alerts/rules")}>Cancel</a>
      </p>
    </form>
    {#if original}
      <p class="remove">
        <FormDialog name="Remove rule" title="Remove the rule {original.name}" submit={() => write(true)} />
      </p>
    {/if}
  </div>

  <div>
    <ResourceView of={found}>
      {#snippet children(result)}
        {const alerts = $derived(result && alertsOf(result, complete, timing, clock.range(view.time).from))}
        {#if alerts && !found.failure}
          <ChartPanel
            title="Preview"
            about="shaded where it would have fired"
            height={260}
            {unit}
            data={result?.lines}
            marked={isComplete ? alerts : []}
            thresholds={complete.operator ? [{ value: complete.threshold }] : []}
          >
            <div class="alerts" role="status">
              {#if !isComplete}
                <p class="quiet">Enter a threshold to see when the rule would have fired.</p>
              {:else}
                <p>
                  <b>Would have fired {alerts.length === 1 ? "once" : `${alerts.length} times`}</b>
                </p>
                {#each alerts.slice(0, LISTED_MAX) as { name, from, to }, at (at)}
                  <p>
                    {dateTime(from, preferences.zone)} for {longDuration(to - from)}
                    <code class="quiet">{name}</code>
                  </p>
                {/each}
                {#if alerts.length > LISTED_MAX}<p class="quiet">
                    and {alerts.length - LISTED_MAX} earlier
                  </p>{/if}
              {/if}
            </div>
          </ChartPanel>
        {/if}
      {/snippet}
    </ResourceView>
  </div>
</div>

<style>
  .columns {
    display: grid;
    grid-template-columns: minmax(0, 2fr) minmax(0, 3fr);
    gap: 24px;
  }
  form,
  label {
    display: grid;
    grid-template-columns: minmax(0, 1fr);
    gap: 12px;
  }
  label {
    flex: 1 1 110px;
    gap: 4px;
  }
  .line {
    display: flex;
    flex-wrap: wrap;
    gap: 12px;
  }
  textarea {
    padding: 8px 11px;
    border: 1px solid var(--line);
    border-radius: 7px;
    background: var(--surface);
    resize: vertical;
  }
  .remove {
    margin-top: 12px;
  }
  .alerts {
    display: grid;
    gap: 4px;
    padding: 4px 14px 14px;
    overflow-wrap: anywhere;
  }
  @media (max-width: 1000px) {
    .columns {
      grid-template-columns: minmax(0, 1fr);
    }
  }
</style>

<!-- The common options of a panel, with a preview. Its JSON has all others. -->
<script lang="ts">
  import { LANGUAGES, type Language } from "../../shared/charts/query";
  import { UNITS } from "../../shared/charts/units";
  import { ask } from "../../shared/controls/question";
  import type { Bindings } from "../data/interpolate";
  import {
    languageOf,
    newTarget,
    PANEL_TYPES,
    positionOf,
    refIdOf,
    textOf,
    typeOf,
    type FieldConfig,
    type Panel,
    type Target,
  } from "../data/model";
  import SafePanel from "../panels/SafePanel.svelte";

  let { panel = $bindable(), bindings }: { panel: Panel; bindings: Bindings } = $props();

  const EXAMPLES = {
    promql: "sum by (service) (rate(metaflow_requests_total[$__rate_interval]))",
    logql: '{service_name="checkout"} |= "timeout"',
    traceql: "{ status = error }",
    sql: `SELECT $__timeGroup AS t, auto_service, Avg(request) FROM application
WHERE $__timeFilter GROUP BY t, auto_service ORDER BY t`,
  };

  type Changed = Event & { currentTarget: HTMLInputElement | HTMLSelectElement | HTMLTextAreaElement };

  const type = $derived(typeOf(panel));
  const defaults = $derived(panel.fieldConfig?.defaults ?? {});
  const threshold = $derived(
    defaults.thresholds?.steps?.findLast(({ value }) => typeof value === "number")?.value,
  );
  const languageIn = (target: Target) => languageOf(target.datasource, panel.datasource) ?? "promql";
  const numberIn = ({ currentTarget }: Changed) =>
    currentTarget.value ? Number(currentTarget.value) : undefined;
  let jsonError = $state("");

  function configure(changes: FieldConfig) {
    const custom = { ...defaults.custom, ...changes.custom };
    panel.fieldConfig = { ...panel.fieldConfig, defaults: { ...defaults, ...changes, custom } };
  }

  /** A heat map's unit is that of its buckets. */
  function setUnit(unit: string | undefined) {
    if (type === "heatmap") panel.options = { ...panel.options, yAxis: { ...panel.options?.yAxis, unit } };
    else configure({ unit });
  }

  function setThreshold(value: number | undefined) {
    const steps =
      value === undefined
        ? []
        : [
            { color: "green", value: null },
            { color: "red", value },
          ];
    configure({ thresholds: { mode: "absolute", steps }, custom: { thresholdsStyle: { mode: "dashed" } } });
  }

  function setQuery(at: number, language: Language, text: string) {
    const { expr: _, sql: __, query: ___, ...rest } = panel.targets![at]!;
    panel.targets![at] = { ...rest, ...newTarget(language, text) };
  }

  function addQuery() {
    const targets = panel.targets ?? [];
    const free = Array.from({ length: targets.length + 1 }, (_, at) => refIdOf({}, at));
    const refId = free.find((id) => !targets.map(refIdOf).includes(id));
    panel.targets = [...targets, { ...newTarget("promql", ""), refId }];
  }

  async function removeQuery(target: Target, at: number) {
    const isEmpty = !textOf(target, languageIn(target)).trim();
    if (isEmpty || (await ask(`Remove the query ${refIdOf(target, at)}?`, "Remove")))
      panel.targets!.splice(at, 1);
  }

  function setJson({ currentTarget }: Changed) {
    try {
      const parsed: unknown = JSON.parse(currentTarget.value);
      if (!parsed || typeof parsed !== "object" || Array.isArray(parsed))
        throw new Error("expected an object");
      [panel, jsonError] = [parsed, ""];
    } catch (error) {
      jsonError = `${error}`;
    }
    currentTarget.setCustomValidity(jsonError);
  }
</script>

<div class="preview">
  {#key JSON.stringify(panel.fieldConfig)}<SafePanel {panel} {bindings} />{/key}
</div>
<div class="fields">
  <label class="wide">Title <input required bind:value={panel.title} /></label>
  <label>
    Type
    <select value={type} onchange={({ currentTarget }) => (panel.type = currentTarget.value)}>
      {#each Object.entries(PANEL_TYPES) as [value, name] (value)}<option {value}>{name}</option>{/each}
    </select>
  </label>
  {#each [["w", "Width"], ["h", "Height"]] as const as [key, name] (key)}
    <label>
      {name}
      <input
        type="number"
        min="1"
        max={key === "w" ? 24 : 60}
        value={positionOf(panel)[key]}
        onchange={(event) => (panel.gridPos = { ...panel.gridPos, [key]: numberIn(event) })}
      />
    </label>
  {/each}
</div>
{#if type === "text"}
  <label>
    Markdown
    <textarea
      rows="6"
      value={panel.options?.content ?? ""}
      oninput={({ currentTarget }) =>
        (panel.options = { ...panel.options, mode: "markdown", content: currentTarget.value })}></textarea>
  </label>
{:else}
  {#each panel.targets ?? [] as target, at (at)}
    {const language = $derived(languageIn(target))}
    <div class="query" role="group" aria-label="Query {refIdOf(target, at)}">
      <textarea
        class="code"
        aria-label="Query"
        rows="3"
        spellcheck="false"
        placeholder={EXAMPLES[language]}
        value={textOf(target, language)}
        onchange={({ currentTarget }) => setQuery(at, language, currentTarget.value)}></textarea>
      <select
        aria-label="Language"
        value={language}
        onchange={({ currentTarget }) =>
          setQuery(at, currentTarget.value as Language, textOf(target, language))}
      >
        {#each Object.entries(LANGUAGES) as [value, name] (value)}<option {value}>{name}</option>{/each}
      </select>
      {#if language === "promql" || language === "logql"}
        <input
          aria-label="Legend"
          placeholder={"Legend, such as {{service}}"}
          value={target.legendFormat ?? ""}
          onchange={({ currentTarget }) => (target.legendFormat = currentTarget.value)}
        />
        <label class="choice">
          <input
            type="checkbox"
            checked={target.instant && !target.range}
            onchange={({ currentTarget: { checked } }) =>
              ([target.instant, target.range] = [checked, !checked])}
          />
          Only the latest value
        </label>
      {/if}
      <button type="button" class="plain" onclick={() => removeQuery(target, at)}>Remove query</button>
    </div>
  {/each}
  <p><button type="button" class="plain" onclick={addQuery}>Add query</button></p>
  <div class="fields">
    <label>
      Unit
      <input
        list="units"
        placeholder="automatic"
        value={(type === "heatmap" ? panel.options?.yAxis?.unit : defaults.unit) ?? ""}
        onchange={({ currentTarget }) => setUnit(currentTarget.value || undefined)}
      />
      <datalist id="units">
        {#each UNITS.keys() as value (value)}<option {value}></option>{/each}
      </datalist>
    </label>
    {#each [["min", "Minimum"], ["max", "Maximum"]] as const as [key, name] (key)}
      <label>
        {name}
        <input
          type="number"
          step="any"
          value={defaults[key]}
          onchange={(event) => configure({ [key]: numberIn(event) })}
        />
      </label>
    {/each}
    <label>
      Red from <input
        type="number"
        step="any"
        value={threshold}
        onchange={(event) => setThreshold(numberIn(event))}
      />
    </label>
    {#if type === "timeseries"}
      <label>
        Stacking
        <select
          value={defaults.custom?.stacking?.mode ?? "none"}
          onchange={({ currentTarget }) =>
            configure({ custom: { stacking: { mode: currentTarget.value, group: "A" } } })}
        >
          <option value="none">None</option>
          <option value="normal">Stacked</option>
          <option value="percent">100 %</option>
        </select>
      </label>
    {/if}
  </div>
{/if}
<details>
  <summary class="quiet">JSON, with overrides, links and transformations</summary>
  <textarea
    class="code"
    aria-label="Panel JSON"
    rows="14"
    spellcheck="false"
    value={JSON.stringify(panel, null, 2)}
    onchange={setJson}></textarea>
  {#if jsonError}<p class="bad" role="alert">{jsonError}</p>{/if}
</details>

<style>
  .preview {
    height: 240px;
  }
  .fields {
    display: grid;
    grid-template-columns: repeat(auto-fit, minmax(120px, 1fr));
    gap: 8px 12px;
  }
  .wide {
    grid-column: span 2;
  }
  .query {
    display: flex;
    flex-wrap: wrap;
    align-items: center;
    gap: 6px 12px;
  }
  .query > input {
    flex: 1;
  }
  textarea {
    width: 100%;
  }
  .query textarea {
    min-height: 56px;
    field-sizing: content;
  }
  summary {
    margin-bottom: 6px;
    cursor: pointer;
  }
</style>

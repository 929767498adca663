<!-- The rules by file and group, with their health, and a form for rule files. -->
<script lang="ts">
  import { session } from "../shared/api/session.svelte";
  import Health from "../shared/controls/Health.svelte";
  import { clockTime, longDuration } from "../shared/format";
  import Panel from "../shared/page/Panel.svelte";
  import { preferences } from "../shared/state/preferences.svelte";
  import { view } from "../shared/state/view.svelte";
  import { hasChart, replacedGroups, type Rule } from "./alerts";
  import ChangeDialog from "./ChangeDialog.svelte";

  let { rules }: { rules: Rule[] } = $props();

  const PAGE = 300;
  const BUILTIN = "builtin";
  const LANGUAGES = { promql: "PromQL", logql: "LogQL", sql: "SQL", check: "Check" };
  const EXAMPLE = `groups:
  - name: shop
    rules:
      - alert: InstanceDown
        expr: up == 0
        for: 5m`;

  const groupOf = ({ file, group }: Rule) => (group.startsWith(BUILTIN) ? BUILTIN : `${file}\t${group}`);
  const chosen = $derived(view.get("rule"));
  let limit = $state(PAGE);
  const matching = $derived(
    rules.filter(
      ({ name, health }) =>
        (!chosen || name === chosen) && (!view.get("health") || health === view.get("health")),
    ),
  );
  const shown = $derived(matching.slice(0, limit));
  const groups = $derived([...new Set(shown.map(groupOf))]);

  function status({ kind, health, results, alerts }: Rule) {
    const count = (state: string) => alerts.filter((alert) => alert.state === state).length;
    if (health === "disabled") return { words: "disabled" } as const;
    if (health === "failing") return { state: "failing", words: "failing" } as const;
    if (count("firing")) return { state: "failing", words: `${count("firing")} firing` } as const;
    if (count("pending")) return { state: "errors", words: `${count("pending")} pending` } as const;
    if (health === "unknown") return { words: "not evaluated yet" } as const;
    if (health === "no_data") return { state: "errors", words: "no data" } as const;
    return {
      state: "fine",
      words: kind === "recording" ? `records ${results} series` : "no alerts",
    } as const;
  }
</script>

<div class="actions">
  {#if chosen || view.get("health")}
    <a href={view.link("/alerts/rules")}>Show all rules</a>
  {:else if session.may("editor")}
    <a class="button" href={view.link("/rule")}>New rule</a>
    <ChangeDialog
      name="Apply rule file"
      title="Create or replace groups of rules"
      change={(field) => ({ apply_rules: { yaml: field("yaml"), file: field("file") } })}
      replaced={replacedGroups}
      showsResult
    >
      <label>
        A rule file in Prometheus' or Loki's format, or a PrometheusRule. For SQL, write sql instead of expr.
        <textarea class="code" name="yaml" rows="14" required spellcheck="false" placeholder={EXAMPLE}
        ></textarea>
      </label>
      <label>Name (optional). It replaces all groups of the file with this name. <input name="file" /></label>
    </ChangeDialog>
  {/if}
</div>

{#each groups as key (key)}
  {const [file = "", group = BUILTIN] = $derived(key === BUILTIN ? [] : key.split("\t"))}
  <Panel title={group === BUILTIN ? "Built-in rules" : group} about={file}>
    <ul>
      {#each shown.filter((rule) => groupOf(rule) === key) as rule (rule.id)}
        {const { state, words } = $derived(status(rule))}
        {const isOff = $derived(rule.health === "disabled")}
        <li>
          {#if state}<Health {state} words="" />{:else}<i></i>{/if}
          <div class="text">
            <p><b>{rule.name}</b> <span class={state === "failing" ? "bad" : "quiet"}>{words}</span></p>
            {#if rule.error}<p class="bad">{rule.error}</p>{/if}
            {#each rule.warnings as warning, at (at)}<p class="warn">{warning}</p>{/each}
            <details open={Boolean(chosen)}>
              <summary class="quiet">
                {LANGUAGES[rule.language]} every {longDuration(rule.interval_seconds)}
                {#if rule.for_seconds}· fires after {longDuration(rule.for_seconds)}{/if}
                {#if rule.evaluated_at}
                  · {rule.evaluation_ms} ms on {rule.node} at {clockTime(rule.evaluated_at, preferences.zone)}
                {/if}
              </summary>
              <pre>{rule.query}</pre>
              {#if rule.language === "sql"}
                <a href={view.link("/console", { sql: rule.query })}>Open in the console</a>
              {/if}
            </details>
          </div>
          {#if group === BUILTIN}
            {const verb = $derived(isOff ? "Enable" : "Disable")}
            <ChangeDialog
              name={verb}
              title="{verb} the rule {rule.name}"
              change={() => ({ enable_builtin: { name: rule.name, enabled: isOff } })}
            />
          {:else if hasChart(rule)}
            {const verb = $derived(session.may("editor") ? "Edit" : "Show")}
            <a href={view.link("/rule", { id: rule.id })} aria-label="{verb} the rule {rule.name}">{verb}</a>
          {/if}
        </li>
      {/each}
    </ul>
    {#if group !== BUILTIN && !chosen}
      <div class="foot">
        <ChangeDialog
          name="Remove group"
          title="Remove the group {group} with all its rules"
          change={() => ({ remove_group: { name: group, file } })}
        />
      </div>
    {/if}
  </Panel>
{/each}
{#if matching.length > limit}
  <div><button onclick={() => (limit += PAGE)}>Show more of {matching.length} rules</button></div>
{/if}

<style>
  .actions {
    display: flex;
    align-items: center;
    gap: 16px;
  }
  i {
    flex: none;
    width: 8px;
    height: 8px;
    border: 1px solid var(--quiet);
    border-radius: 50%;
  }
  summary {
    cursor: pointer;
  }
  pre {
    margin: 6px 0;
    padding: 8px 10px;
    border-radius: 6px;
    background: var(--raised);
    white-space: pre-wrap;
  }
</style>

<!-- The firing, pending and recently resolved alerts, and whatever keeps alerts from reaching people. -->
<script lang="ts">
  import { session } from "../shared/api/session.svelte";
  import Health from "../shared/controls/Health.svelte";
  import Sentence from "../shared/controls/Sentence.svelte";
  import { dateTime, longDuration } from "../shared/format";
  import Empty from "../shared/page/Empty.svelte";
  import Panel from "../shared/page/Panel.svelte";
  import { clock } from "../shared/state/clock.svelte";
  import { preferences } from "../shared/state/preferences.svelte";
  import { serviceLink, view } from "../shared/state/view.svelte";
  import AlertLinks from "./AlertLinks.svelte";
  import { matchersFor, ranked, runbook, since, type Alerting } from "./alerts";
  import SilenceDialog from "./SilenceDialog.svelte";

  let { data }: { data: Alerting } = $props();

  const STATES = { firing: "failing", pending: "errors", resolved: "fine" } as const;
  const TITLES = { firing: "Firing", pending: "Pending", resolved: "Recently resolved" };
  let shown = $state(100);
  const alerts = $derived(ranked(data.rules));
  const failing = $derived(data.rules.filter(({ health }) => health === "failing"));
  const blind = $derived(
    data.rules.filter(({ kind, health }) => kind === "alerting" && health === "no_data"),
  );
  const unreachable = $derived(data.receivers.filter(({ error }) => error));
  const evaluated = $derived(data.rules.filter(({ health }) => health === "ok").length);
  const names = (items: { name: string }[]) =>
    items
      .slice(0, 10)
      .map(({ name }) => name)
      .join(", ") + (items.length > 10 ? ` and ${items.length - 10} more` : "");
</script>

{#if failing.length}
  <p class="problem">
    Failed to evaluate <a href={view.link("/alerts/rules", { health: "failing" })}>{names(failing)}</a>.
  </p>
{/if}
{#if blind.length}
  <p class="warn">
    Metrics have never arrived for <a href={view.link("/alerts/rules", { health: "no_data" })}>
      {names(blind)}
    </a>.
  </p>
{/if}
{#if unreachable.length}
  <p class="problem">
    Failed to notify <a href={view.link("/alerts/notifications")}>{names(unreachable)}</a>.
  </p>
{:else if !data.receivers.length}
  <p class="quiet">
    Nobody is notified of alerts.
    {#if session.may("admin")}<a href={view.link("/alerts/notifications")}>Add a receiver</a>{/if}
  </p>
{/if}

{#each ["firing", "pending", "resolved"] as const as state (state)}
  {const some = $derived(alerts.filter(({ alert }) => alert.state === state))}
  {#if some.length}
    <Panel title={TITLES[state]} about={`${some.length}`}>
      <ul>
        {#each some.slice(0, shown) as { rule, alert } (rule.id + JSON.stringify(alert.labels))}
          {const { alertname: _, ...labels } = $derived(alert.labels)}
          {const advice = $derived(runbook(alert.annotations))}
          {const age = $derived(longDuration(clock.now() - since(alert)))}
          <li>
            <Health state={STATES[state]} words={state} />
            <div class="text">
              <p><b><Sentence text={alert.annotations.summary || rule.name} /></b></p>
              {#if alert.annotations.description}<p><Sentence text={alert.annotations.description} /></p>{/if}
              {#if advice}
                <p>
                  Runbook: {#if advice.href}<a href={advice.href} target="_blank" rel="noreferrer">
                      {advice.text}
                    </a>{:else}{advice.text}{/if}
                </p>
              {/if}
              <p class="quiet">
                <a href={view.link("/alerts/rules", { rule: rule.name })}>Rule {rule.name}</a> ·
                <span title={dateTime(since(alert), preferences.zone)}>
                  {state === "resolved" ? `${age} ago` : `for ${age}`}
                </span>
                {#if state === "pending"}of {longDuration(rule.for_seconds)}{/if}
                {#if !alert.annotations.summary}· value {alert.value}{/if}
                <AlertLinks {rule} incident={labels.incident} time={alert.fired_at ?? alert.active_at} />
              </p>
              <p class="labels">
                {#each Object.entries(labels) as [name, value] (name)}
                  <span>
                    {name}={#if /^(metaflow_)?service$/.test(name)}<a href={serviceLink(value)}>
                        {value}
                      </a>{:else}{value}{/if}
                  </span>
                {/each}
              </p>
            </div>
            {#if alert.silenced_by !== null}
              <a class="quiet" href={view.link("/alerts/notifications")}>Silenced</a>
            {:else if state !== "resolved"}
              <SilenceDialog name="Silence" matchers={matchersFor(alert.labels)} />
            {/if}
          </li>
        {/each}
      </ul>
      {#if some.length > shown}
        <p class="foot"><button onclick={() => (shown += 200)}>Show more</button></p>
      {/if}
    </Panel>
  {/if}
{/each}
{#if !alerts.length}
  <Panel>
    <Empty title="No alerts">
      <p>
        {evaluated === 1 ? "1 rule is" : `${evaluated} rules are`} being evaluated.
        <a href={view.link("/alerts/rules")}>Show the rules</a>
      </p>
    </Empty>
  </Panel>
{/if}

<style>
  .problem {
    padding: 10px 14px;
    border-radius: var(--radius);
    background: var(--bad-ground);
    overflow-wrap: anywhere;
  }
  p a {
    text-decoration: underline;
    text-underline-offset: 2px;
  }
  .labels {
    display: flex;
    flex-wrap: wrap;
    gap: 4px;
    font-size: 12.5px;
  }
  .labels span {
    padding: 1px 7px;
    border-radius: 5px;
    background: var(--raised);
  }
</style>

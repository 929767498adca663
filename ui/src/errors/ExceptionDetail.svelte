<!-- A group of exceptions: the stack trace of one, and the latest occurrences. -->
<script lang="ts">
  import { explore, pageRequest } from "../shared/api/page";
  import { createResource } from "../shared/api/resource.svelte";
  import type { Schema } from "../shared/api/types";
  import Copy from "../shared/controls/Copy.svelte";
  import StackTrace from "../shared/controls/StackTrace.svelte";
  import { term } from "../shared/filter/filter";
  import { amount, dateTime, listTimes } from "../shared/format";
  import Panel from "../shared/page/Panel.svelte";
  import ResourceView from "../shared/page/ResourceView.svelte";
  import { preferences } from "../shared/state/preferences.svelte";
  import { around } from "../shared/state/url";
  import { serviceLink, view } from "../shared/state/view.svelte";

  let { group }: { group: Schema["ExceptionGroup"] } = $props();

  // The group itself is another object after each refresh.
  const key = $derived(group.key);
  const found = createResource(
    (signal) => explore("occurrences", { ...pageRequest(view.time, view.filter), key }, signal),
    { live: false },
  );
  /** Sibling spans may end at the same time. */
  const idOf = ({ time, span_id }: Schema["Occurrence"]) => `${time}${span_id}`;
</script>

<Panel title={group.type || "Exception"} sql={found.data?.sql}>
  <p class="facts">
    <a href={serviceLink(group.service)}>{group.service}</a>
    <span class="quiet">
      {amount(group.count)} in this time range, from {dateTime(group.first, preferences.zone)}
    </span>
    <a href={view.linkHere({ exception: undefined, occurrence: undefined })}>Close</a>
  </p>
  <ResourceView of={found}>
    {#snippet children({ occurrences: rows })}
      {const chosen = $derived(rows.find((row) => idOf(row) === view.get("occurrence")) ?? rows[0])}
      {const when = $derived(listTimes(rows, preferences.zone))}
      <div class="columns">
        <div class="trace">
          <p class="message">{chosen?.message.split("\n")[0]}</p>
          <StackTrace stack={chosen?.stack || "No stack trace"} />
          <Copy forms={[{ name: "text", text: () => chosen?.stack ?? "" }]} />
        </div>
        <ul aria-label="Latest occurrences">
          <li class="quiet">The latest {rows.length > 1 ? rows.length : "one"}</li>
          {#each rows as row, at (at)}
            {const time = $derived(row.time)}
            <li class={{ chosen: row === chosen }}>
              <a
                class="when"
                href={view.linkHere({ occurrence: idOf(row) })}
                aria-current={row === chosen ? "true" : undefined}
              >
                {when(time)} <span class="quiet">{row.host}</span>
              </a>
              {#if row.trace_id}
                <a
                  href={view.link(`/trace/${encodeURIComponent(row.trace_id)}`, {
                    ...around(time, 300),
                    span: row.span_id,
                  })}
                >
                  Trace
                </a>
              {/if}
              <a
                href={view.link("/logs", {
                  filter: term("service", group.service),
                  ...around(time, 5),
                  moment: `${time}`,
                })}
              >
                Logs
              </a>
            </li>
          {/each}
        </ul>
      </div>
    {/snippet}
  </ResourceView>
</Panel>

<style>
  .facts {
    display: flex;
    flex-wrap: wrap;
    gap: 2px 14px;
    padding: 0 14px;
    font-size: 13px;
  }
  .columns {
    display: grid;
    grid-template-columns: minmax(0, 1fr) 330px;
    align-items: start;
    gap: 12px;
    padding: 10px 14px 14px;
  }
  .message {
    font-weight: 600;
    overflow-wrap: anywhere;
  }
  ul {
    overflow-y: auto;
    max-height: 250px;
    margin: 0;
    padding: 0;
    font-size: 13px;
    list-style: none;
  }
  li {
    display: flex;
    gap: 12px;
    padding: 4px 8px;
    border-radius: 5px;
  }
  .chosen {
    background: var(--accent-ground);
  }
  .when {
    flex: 1;
    overflow: hidden;
    color: var(--text);
    text-overflow: ellipsis;
    white-space: nowrap;
  }
  @media (max-width: 900px) {
    .columns {
      grid-template-columns: minmax(0, 1fr);
    }
  }
</style>

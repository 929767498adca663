<!-- Service map. If there are too many services, they are grouped by namespace, host, region or similar. -->
<script lang="ts">
  import { query } from "../shared/api/client";
  import { healthForMap } from "../shared/api/diagnosis";
  import { createResource } from "../shared/api/resource.svelte";
  import ScannedPart, { partFinder } from "../shared/filter/ScannedPart.svelte";
  import { callsNotes, queryRequests, rangeOf, withRates } from "../shared/filter/statement";
  import Empty from "../shared/page/Empty.svelte";
  import Heading from "../shared/page/Heading.svelte";
  import Panel from "../shared/page/Panel.svelte";
  import ResourceView from "../shared/page/ResourceView.svelte";
  import { clock } from "../shared/state/clock.svelte";
  import type { Time } from "../shared/state/url";
  import { view } from "../shared/state/view.svelte";
  import { withDeadCalls } from "./deadCalls";
  import ServiceMap from "./drawing/ServiceMap.svelte";
  import {
    ATTRIBUTES,
    attributes,
    callsStatement,
    groupByKey,
    loadCounts,
    availableGroups,
    buildGraph,
    defaultGroup,
    LABELS_MAX,
  } from "./map";
  import MapSelection from "./MapSelection.svelte";

  const found = createResource(async (signal) => {
    const { time, filter } = view;
    const onlyErrors = view.get("only") === "errors";
    const wanted = groupByKey(view.get("group"));
    const pending = healthForMap(time, filter, signal);
    const run = (sql: string) => query(sql, signal);
    const findPart = partFinder(run);
    const counts = await loadCounts(run, (await findPart({ time, filter })) ?? time, filter);
    const group = wanted ?? defaultGroup(counts);
    const part = await findPart({ time, filter, pairs: group.tag });
    const calls = await callsStatement(run, group, part ?? time, filter);
    const range = rangeOf(calls, clock.settled(part ?? time));
    const data = await queryRequests(run, calls, part ?? time, range, { isFiltered: Boolean(filter) });
    const health = group.key === "service" ? await pending : undefined;
    const all = withDeadCalls(withRates(data, range), health?.dead ?? []);
    const graph = buildGraph(all, onlyErrors, health?.services);
    return {
      part,
      group,
      groups: availableGroups(counts, group),
      ...graph,
      notes: [...new Set([...graph.notes, ...callsNotes(calls), ...(health?.notes ?? [])])],
    };
  });

  const labels = createResource(async (signal) => attributes((await query(ATTRIBUTES, signal)).rows), {
    live: false,
  });
  const groupBy = (event: Event & { currentTarget: HTMLSelectElement }) =>
    view.set({ group: event.currentTarget.value || undefined, selected: undefined });

  /** Stays the same object while the map is refreshed, so that the selection is not fetched twice. */
  const partText = $derived(JSON.stringify(found.data?.part ?? null));
  const shownTime = $derived((JSON.parse(partText) as Time | null) ?? view.time);

  const selected = $derived(view.get("selected"));
  const select = (name: string) => view.linkHere({ selected: name === selected ? undefined : name });
</script>

<Heading title="Map" />
<ResourceView of={found}>
  {#snippet children({ part, group, groups, boxes, calls, all })}
    <div class="choices">
      <nav aria-label="Group by">
        {#each groups as { key, name } (key)}
          <a
            href={view.linkHere({ group: key, selected: undefined })}
            aria-current={key === group.key ? "true" : undefined}
          >
            {name}
          </a>
        {/each}
      </nav>
      {#if labels.data?.length}
        <select
          aria-label="Group by a label or tag"
          value={group.key.includes(".") ? group.key : ""}
          onchange={groupBy}
        >
          <option value="">by label …</option>
          {#each labels.data as name (name)}<option>{name}</option>{/each}
        </select>
      {/if}
      <a
        class="button"
        href={view.linkHere({ only: view.get("only") ? undefined : "errors" })}
        aria-current={view.get("only") ? "true" : undefined}
      >
        Errors only
      </a>
      <span class="quiet">
        {#if boxes.length < all}
          Showing the top {boxes.length} of {all} {group.name.toLowerCase()}. Filter or group to see the rest.
        {:else}
          <span class="roomy">
            Edges show the request rate (width) and errors (color),
            {calls.length > LABELS_MAX ? "and p95 latency while you point at a box" : "and p95 latency"}.
          </span>
        {/if}
      </span>
    </div>
    <ScannedPart {part} />
    <div class="beside">
      <Panel>
        {#if boxes.length}
          <ServiceMap {boxes} {calls} {selected} link={select} />
        {:else}
          <Empty
            title={view.get("only") ? "No errors in this time range" : "No requests in this time range"}
          />
        {/if}
      </Panel>
      {#if boxes.some(({ name }) => name === selected)}
        {#key `${group.key}/${selected}`}
          <MapSelection {group} time={shownTime} name={selected} {calls} close={select(selected)} />
        {/key}
      {/if}
    </div>
  {/snippet}
</ResourceView>

<style>
  .choices {
    display: flex;
    flex-wrap: wrap;
    align-items: center;
    gap: 8px 12px;
    margin-bottom: 12px;
  }
  nav {
    display: flex;
    overflow-x: auto;
    border: 1px solid var(--line);
    border-radius: 7px;
    background: var(--surface);
  }
  nav a {
    padding: 6px 12px;
    color: var(--quiet);
  }
  nav a:hover {
    color: var(--text);
    text-decoration: none;
  }
  [aria-current] {
    background: var(--accent-ground);
    color: var(--text);
  }
  select {
    max-width: 220px;
  }
  .button[aria-current] {
    border-color: var(--accent);
  }
  .beside {
    display: flex;
    align-items: flex-start;
    gap: 12px;
  }
  .beside > :global(:first-child) {
    flex: 1;
    min-width: 0;
  }
  @media (max-width: 900px) {
    .beside {
      flex-direction: column-reverse;
      align-items: stretch;
    }
  }
</style>

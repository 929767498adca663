<!-- Service map. If there are too many services, they are grouped by namespace, host, region or similar. -->
<script lang="ts">
  import { healthForMap } from "../shared/api/diagnosis";
  import { createResource } from "../shared/api/resource.svelte";
  import ScannedPart, { readsAll } from "../shared/filter/ScannedPart.svelte";
  import Empty from "../shared/page/Empty.svelte";
  import Heading from "../shared/page/Heading.svelte";
  import Panel from "../shared/page/Panel.svelte";
  import ResourceView from "../shared/page/ResourceView.svelte";
  import type { Time } from "../shared/state/url";
  import { view } from "../shared/state/view.svelte";
  import ServiceMap from "./drawing/ServiceMap.svelte";
  import { BOXES_MAX, buildGraph, groupName, LABELS_MAX, loadMap, toCall, withDeadCalls } from "./map";
  import MapSelection from "./MapSelection.svelte";

  const found = createResource(async (signal) => {
    const { time, filter } = view;
    const onlyErrors = view.get("only") === "errors";
    const chosen = view.get("group");
    const pending = healthForMap(time, filter, signal);
    const map = await loadMap(time, filter, signal, chosen, !readsAll());
    const health = map.group === "service" ? await pending : undefined;
    const calls = withDeadCalls(map.calls.map(toCall), health?.dead.map(toCall) ?? []);
    const notes = [...new Set([...map.notes, ...(health?.notes ?? [])])];
    const grouping = { group: map.group, isChosen: Boolean(chosen) };
    return { ...map, ...buildGraph(calls, onlyErrors, health?.services, grouping), notes };
  });

  const groupBy = (event: Event & { currentTarget: HTMLSelectElement }) =>
    view.set({ group: event.currentTarget.value || undefined, selected: undefined });

  const part = $derived(found.data?.part_seconds);
  /** Stays the same object while the map is refreshed, so that the selection is not fetched twice. */
  const shownTime = $derived.by((): Time => {
    const { time } = view;
    if (!part) return time;
    return "last" in time ? { last: part } : { from: time.to - part, to: time.to };
  });

  const selected = $derived(view.get("selected"));
  const select = (name: string) => view.linkHere({ selected: name === selected ? undefined : name });
</script>

<Heading title="Map" />
<ResourceView of={found}>
  {#snippet children({ group, groups, attributes, boxes, calls, all })}
    <div class="choices">
      <nav aria-label="Group by">
        {#each groups as key (key)}
          <a
            href={view.linkHere({ group: key, selected: undefined })}
            aria-current={key === group ? "true" : undefined}
          >
            {groupName(key)}
          </a>
        {/each}
      </nav>
      {#if attributes.length}
        <select
          aria-label="Group by a label or tag"
          value={group.includes(".") ? group : ""}
          onchange={groupBy}
        >
          <option value="">by label …</option>
          {#each attributes as name (name)}<option>{name}</option>{/each}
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
          Showing the top {boxes.length} of {all}
          {groupName(group).toLowerCase()}. Filter or group to see the rest.
          {#if group === "service" && !view.get("group")}
            <a href={view.linkHere({ group })}>Show up to {BOXES_MAX}</a>
          {/if}
        {:else}
          <span class="roomy">
            Edges show the request rate (width) and errors (color),
            {calls.length > LABELS_MAX ? "and p95 latency while you point at a box" : "and p95 latency"}.
          </span>
        {/if}
      </span>
    </div>
    <ScannedPart seconds={part} />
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
        {#key `${group}/${selected}`}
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

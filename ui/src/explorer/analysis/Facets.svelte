<!-- The most frequent values of some fields. A click adds one to the filter, or excludes it. -->
<script lang="ts">
  import { untrack } from "svelte";
  import { SvelteSet } from "svelte/reactivity";

  import { createResource } from "../../shared/api/resource.svelte";
  import { term } from "../../shared/filter/filter";
  import { amount, pastTime } from "../../shared/format";
  import ResourceView from "../../shared/page/ResourceView.svelte";
  import { preferences } from "../../shared/state/preferences.svelte";
  import { view } from "../../shared/state/view.svelte";
  import type { Box } from "../box";
  import FieldPicker from "../FieldPicker.svelte";
  import { excluding, narrowed, toggled } from "../links";
  import type { Overview } from "../overview";
  import { fieldsIn, titleOf, type Selection } from "../signals";
  import { countedPart, loadFacets } from "./facets";

  /** The chart's data tells how many rows there are to count, so facets load after it. */
  let { selection, overview, box }: { selection: Selection; overview: Overview; box?: Box } = $props();

  /** Counting costs more than the list, so it is repeated less often. */
  const REFRESH_SECONDS = 60;
  const SHOWN_MAX = 5;

  const { signal } = $derived(selection);
  const parameter = $derived(view.get("facets"));
  const tags = $derived(fieldsIn(parameter, signal.facets));
  const isExact = $derived(view.get("count") === "all");
  const charted = $derived(JSON.stringify([overview.selection, box]));
  const period = $derived(Math.floor(overview.range.to / REFRESH_SECONDS));
  const isPartial = $derived(Boolean(overview.part_seconds));
  const found = createResource(
    async (abort) => {
      void period;
      const [key, chart] = [charted, untrack(() => overview)];
      const { range, selection } = chart;
      const within = { from: box?.from ?? range.from, to: Math.min(box?.to ?? Infinity, range.to) };
      // A box may have only a few of the rows that pass the filter.
      const few = countedPart(box ? { ...chart, share: 1 } : chart, within);
      const part = isExact ? undefined : (few ?? (isPartial ? within : undefined));
      const { facets } = await loadFacets({ ...selection, box, time: part ?? selection.time }, tags, abort);
      return { key, part, facets };
    },
    { live: false },
  );

  const expanded = new SvelteSet<string>();
  const shownMax = (tag: string) => (expanded.has(tag) ? Infinity : SHOWN_MAX);
  const time = (seconds: number) => pastTime(seconds, preferences.zone);
  const shownAs = (tag: string, value: string) =>
    tag === "status"
      ? value.replace("normal", "ok")
      : tag === "code" && value === "0"
        ? "(none)"
        : value || "(none)";
  const count = (value: number) => (value < 1e5 ? value.toLocaleString("en") : amount(value));
</script>

<ResourceView of={found} isOutdated={found.data?.key !== JSON.stringify([selection, box])}>
  {#snippet children({ part, facets })}
    {#if part}
      <p class="quiet" role="status">
        Counted from {time(part.from)} to {time(part.to)} only.
        <a href={view.linkHere({ count: "all" })}>Count all</a>
      </p>
    {/if}
    {#each facets as { field: tag, tag: exact, values, has_more } (tag)}
      {#if values.some(({ value }) => value) || !signal.facets.includes(tag)}
        <section aria-label={titleOf(tag)}>
          <div class="line">
            <h2 title={tag}>{titleOf(tag)}</h2>
            <a
              class="side"
              href={view.linkHere({ facets: toggled(tags, tag) })}
              title="Remove"
              aria-label="Remove this facet"
            >
              ✕
            </a>
          </div>
          {#each values.slice(0, shownMax(tag)) as { value, count: found } (value)}
            {const name = $derived(shownAs(tag, value))}
            <div class="line">
              <a
                class="value"
                href={narrowed([term(exact, value)])}
                title={name}
                data-count={part ? undefined : found}
              >
                <span>{name}</span> <span class="quiet">{count(found)}</span>
              </a>
              <a
                class="side"
                href={narrowed([excluding(exact, value)])}
                title="Exclude"
                aria-label="Exclude {name}"
              >
                −
              </a>
            </div>
          {/each}
          {#if values.length > SHOWN_MAX && !expanded.has(tag)}
            <button class="plain more" onclick={() => expanded.add(tag)}>More</button>
          {:else if has_more}
            <a class="more" href={view.linkHere({ view: "groups", group: tag })}>Group to see more</a>
          {/if}
        </section>
      {/if}
    {/each}
  {/snippet}
</ResourceView>
{#if found.failure && parameter}<p><a href={view.linkHere({ facets: undefined })}>Reset facets</a></p>{/if}
<FieldPicker {signal} {tags} label="Add a facet" parameter="facets" />

<style>
  section,
  p {
    margin-bottom: 10px;
    font-size: 13px;
  }
  .line {
    display: grid;
    grid-template-columns: minmax(0, 1fr) 24px;
    line-height: 24px;
  }
  h2,
  .value span:first-child {
    overflow: hidden;
    font-size: 13px;
    text-overflow: ellipsis;
    white-space: nowrap;
  }
  .value {
    display: flex;
    justify-content: space-between;
    gap: 8px;
    color: var(--text);
  }
  .value:hover {
    color: var(--accent);
    text-decoration: none;
  }
  .side {
    color: var(--quiet);
    text-align: center;
  }
  .more {
    line-height: 24px;
  }
  @media (hover: hover) {
    .line:not(:hover, :focus-within) .side {
      opacity: 0;
    }
  }
</style>

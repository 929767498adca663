<!-- The menu of a panel: where its query can be taken, comparison with earlier data, and its CSV. -->
<script lang="ts">
  import type { Snippet } from "svelte";

  import { session } from "../api/session.svelte";
  import { csv, download } from "../csv";
  import { clock } from "../state/clock.svelte";
  import { view } from "../state/view.svelte";
  import { LANGUAGES, parametersOf, withoutMacros, type ChartQuery } from "./query";
  import { COMPARISONS } from "./source.svelte";

  interface Props {
    title: string;
    /** A description that is too long for the title's line. */
    about?: string;
    unit?: string;
    /** The first is the one for a dashboard or an alert, unless `panel` is given. */
    queries?: ChartQuery[];
    /** Returns Grafana's model of the panel. */
    panel?: () => object;
    /** False if the queries return no series, such as log lines. */
    canAlert?: boolean;
    canCompare?: boolean;
    table?: () => Parameters<typeof csv>[0];
    /** More links and buttons. */
    children?: Snippet;
  }
  let {
    title,
    about,
    unit,
    queries = [],
    panel,
    canAlert = true,
    canCompare,
    table,
    children,
  }: Props = $props();

  let isOpen = $state(false);
  let menu: HTMLDetailsElement;

  function explore({ language, text, step }: ChartQuery): string {
    if (language === "promql") return view.link("/explore", { query: text });
    if (language !== "sql") return view.link(`/${language}`, { q: text });
    return view.link("/console", { sql: withoutMacros(text, clock.range(view.time), step) });
  }

  function close({ target }: Event) {
    const element = target as Element;
    if (!menu.contains(element) || element.closest("a, button")) isOpen = false;
  }

  function pressed(event: KeyboardEvent) {
    if (event.key !== "Escape" || !menu.open) return;
    // A dialog around the menu stays open.
    event.preventDefault();
    menu.open = false;
    menu.querySelector("summary")?.focus();
  }
</script>

<svelte:document onclick={close} onkeydown={pressed} />

<details bind:this={menu} bind:open={isOpen}>
  <summary aria-label="Menu of {title}">⋯</summary>
  {#if isOpen}
    {const [first] = $derived(queries)}
    <div>
      {#if about}<p class="quiet">{about}</p>{/if}
      {@render children?.()}
      {#each queries as query, at (at)}
        <a href={explore(query)} title={query.text}>
          Explore {queries.length > 1 ? `query ${at + 1}` : `in ${LANGUAGES[query.language]}`}
        </a>
      {/each}
      {#if first && session.may("editor")}
        {const source = $derived({ ...parametersOf(first), title, unit })}
        {const model = $derived(panel && { model: JSON.stringify(panel()) })}
        <a href={view.link("/panel", model ?? { ...source, title: first.title ?? title })}>
          Add to dashboard
        </a>
        {#if canAlert}<a href={view.link("/rule", source)}>Create alert</a>{/if}
      {/if}
      {#each canCompare ? Object.entries(COMPARISONS) : [] as [key, name] (key)}
        {const isOn = $derived(view.get("compare") === key)}
        <a href={view.linkHere({ compare: isOn ? undefined : key })}>
          {isOn ? "Stop comparing" : "Compare"} with {name}
        </a>
      {/each}
      {#if table}<button type="button" onclick={() => download(`${title}.csv`, csv(table()))}>
          Download CSV
        </button>{/if}
    </div>
  {/if}
</details>

<style>
  details {
    position: relative;
    flex: none;
    align-self: start;
    margin: -2px -6px -4px auto;
  }
  summary {
    display: block;
    width: 28px;
    border-radius: 6px;
    color: var(--quiet);
    font-size: 16px;
    line-height: 26px;
    text-align: center;
    cursor: pointer;
  }
  summary:hover,
  [open] summary {
    background: var(--raised);
    color: var(--text);
  }
  div {
    position: absolute;
    right: 0;
    z-index: 5;
    display: grid;
    overflow-y: auto;
    max-height: 60vh;
    padding: 4px;
    border: 1px solid var(--line);
    border-radius: var(--radius);
    background: var(--surface);
    box-shadow: 0 6px 20px #0002;
  }
  p {
    padding: 5px 10px;
    font-size: 12.5px;
    overflow-wrap: anywhere;
  }
  div :global(:is(a, button)) {
    height: auto;
    padding: 5px 10px;
    border: 0;
    border-radius: 5px;
    background: none;
    color: var(--text);
    white-space: nowrap;
  }
  div :global(:is(a, button):hover) {
    background: var(--raised);
    text-decoration: none;
  }
</style>

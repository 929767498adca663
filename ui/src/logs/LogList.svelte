<!-- Log records, newest first. A click shows a record's fields. The list does not move while it is read. -->
<script lang="ts">
  import { SvelteSet } from "svelte/reactivity";

  import Copy from "../shared/controls/Copy.svelte";
  import { term } from "../shared/filter/filter";
  import Value from "../shared/filter/Value.svelte";
  import { dateTime, preciseTime } from "../shared/format";
  import { preferences } from "../shared/state/preferences.svelte";
  import { around } from "../shared/state/url";
  import { hostLink, serviceLink, view } from "../shared/state/view.svelte";
  import { toneOf, type LogRecord } from "./logs";

  /** `page` is where a click on a value leads, if not to this page. */
  let { records, page }: { records: LogRecord[]; page?: string } = $props();

  const opened = new SvelteSet<string>();
  let list = $state<HTMLOListElement>();
  let isScrolled = $state(false);
  let held = $state.raw<LogRecord[]>();
  $effect(() => {
    if (isScrolled || opened.size) held ??= records;
    else held = undefined;
  });
  const shown = $derived(held ?? records);
  const fresh = $derived(held ? records.filter(({ time }) => time > (held?.[0]?.time ?? 0)).length : 0);

  function release() {
    opened.clear();
    if (isScrolled) list?.scrollIntoView({ block: "start" });
  }

  const moment = $derived(Number(view.get("moment")));
  const reveal = (line: Element) => line.scrollIntoView({ block: "center" });
  const isFilterable = (tag: string, value: string) => /^[\w./-]+$/.test(tag) && value.length <= 200;
</script>

<svelte:window onscroll={() => (isScrolled = (list?.getBoundingClientRect().top ?? 0) < 0)} />

{#if fresh}<div class="fresh"><button class="main" onclick={release}>↑ {fresh} new</button></div>{/if}
<ol bind:this={list} aria-label="Log records">
  {#each shown as one, at (one.id)}
    {const isOpen = $derived(opened.has(one.id))}
    {const isChosen = $derived(one.id === view.get("line"))}
    <li
      class={{ open: isOpen, before: one.time < moment && (shown[at - 1]?.time ?? 0) >= moment }}
      aria-current={isChosen || undefined}
      {@attach isChosen && reveal}
    >
      <div class="line">
        <span class="quiet code" title={dateTime(one.time / 1e6, preferences.zone)}>
          {preciseTime(one.time, preferences.zone)}
        </span>
        <span class={["level", toneOf(one.level)]}>
          {#if one.level !== "unknown"}<Value tag="level" value={one.level} {page} />{/if}
        </span>
        <span><Value tag="service" value={one.service} {page} /></span>
        <button
          class="plain code"
          aria-expanded={isOpen}
          onclick={() => opened.delete(one.id) || opened.add(one.id)}
        >
          {one.body.slice(0, 400) || "(empty)"}
        </button>
        {#if one.traceId}
          <a
            class="trace"
            href={view.link(`/trace/${encodeURIComponent(one.traceId)}`, around(one.time, 300))}
          >
            Trace
          </a>
        {/if}
      </div>
      {#if isOpen}
        <div class="details">
          <pre>{one.body}</pre>
          <p>
            <a
              href={view.link("/logs", {
                filter: term("service", one.service),
                ...around(one.time, 300),
                line: one.id,
                moment: `${one.time}`,
              })}
            >
              Surrounding lines
            </a>
            <a
              href={view.link("/requests", { filter: term("service", one.service), ...around(one.time, 2) })}
            >
              Requests at this time
            </a>
            {#if one.service}<a href={serviceLink(one.service)}>Service</a>{/if}
            {#if one.host}<a href={hostLink(one.host)}>Host</a>{/if}
            <Copy
              forms={[
                { name: "text", text: () => one.body },
                {
                  name: "JSON",
                  text: () => JSON.stringify({ ...one, fields: Object.fromEntries(one.fields) }, null, 2),
                },
              ]}
            />
          </p>
          <dl>
            {#each one.fields as [tag, value] (tag)}
              <dt>{tag}</dt>
              <dd>
                {#if isFilterable(tag, value)}<Value {tag} {value} {page} />{:else}{value}{/if}
              </dd>
            {/each}
          </dl>
        </div>
      {/if}
    </li>
  {/each}
</ol>

<style>
  ol {
    margin: 0;
    padding: 0;
    list-style: none;
    scroll-margin-top: 50px;
  }
  li {
    border-top: 1px solid var(--line);
  }
  li[aria-current] {
    background: var(--accent-ground);
  }
  li.before {
    border-top: 1.5px dashed var(--text);
  }
  .line {
    display: grid;
    grid-template-columns: 92px 42px 112px minmax(0, 1fr) auto;
    align-items: center;
    column-gap: 12px;
    min-height: 28px;
    padding: 0 14px;
    font-size: 13px;
  }
  .line:hover,
  .open {
    background: var(--raised);
  }
  .line > * {
    overflow: hidden;
    text-overflow: ellipsis;
    white-space: nowrap;
  }
  .line button {
    display: block;
    color: var(--text);
    line-height: 28px;
    text-align: left;
    outline-offset: -2px;
  }
  .details {
    display: grid;
    grid-template-columns: minmax(0, 1fr);
    gap: 10px;
    padding: 4px 14px 14px;
    font-size: 13px;
  }
  pre {
    margin: 0;
    padding: 8px 12px;
    border: 1px solid var(--line);
    border-radius: 6px;
    background: var(--surface);
  }
  pre,
  dl {
    overflow-wrap: anywhere;
    white-space: pre-wrap;
  }
  p {
    display: flex;
    flex-wrap: wrap;
    gap: 2px 14px;
  }
  dl {
    display: grid;
    grid-template-columns: fit-content(40%) minmax(0, 1fr);
    gap: 2px 16px;
    margin: 0;
  }
  dt {
    color: var(--quiet);
  }
  dd {
    margin: 0;
  }
  .fresh {
    position: sticky;
    top: 12px;
    z-index: 3;
    height: 0;
    text-align: center;
  }
  .fresh button {
    border-radius: 99px;
    box-shadow: 0 3px 12px #0004;
  }
  @media (max-width: 700px) {
    .line {
      grid-template-columns: 92px 42px minmax(0, 1fr) auto;
      padding-top: 4px;
    }
    .line button {
      grid-area: 2 / 1 / 3 / -1;
    }
  }
</style>

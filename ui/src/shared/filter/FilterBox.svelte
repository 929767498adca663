<!-- Filter input with completion. See api/filter.ts for the syntax. -->
<script lang="ts">
  import { tick, untrack } from "svelte";

  import { view } from "../state/view.svelte";
  import type { Scope } from "./filter";
  import { siteAt, suggest, type Site, type Suggestion } from "./suggestions";

  let { scope }: { scope: Scope } = $props();

  const PLACEHOLDERS = {
    services: "Filter: name, host=…, code=5xx",
    requests: "Filter: text, code=5xx, duration>1s",
    spans: "Filter: text, attribute.NAME=…, duration>1s",
    logs: "Filter: text, service=…, level>=warn",
  };

  /** Leaving the page also blurs the input, which must not change the next page's filter. */
  const page = view.page;

  let input: HTMLInputElement;
  let text = $state(view.typedFilter);
  let typing: ReturnType<typeof setTimeout> | undefined;

  /** Where the caret is; undefined while the list is closed. */
  let site = $state.raw<Site>();
  let offered = $state.raw<{ site: Site; all: Suggestion[] }>();
  let active = $state(-1);
  const options = $derived(site && offered?.site === site ? offered.all : []);

  // Sync with the URL after navigation, but keep a trailing space: the user is still typing.
  $effect(() => {
    const filter = view.typedFilter;
    if (untrack(() => text.trim()) !== filter) text = filter;
  });
  $effect(() => () => clearTimeout(typing));

  $effect(() => {
    const wanted = site;
    if (!wanted) return;
    const abort = new AbortController();
    // Values cost a query, so wait for a pause. If it fails, the page's own queries show why.
    const load = () =>
      suggest(wanted, scope, view.time, abort.signal).then(
        (all) => abort.signal.aborted || (offered = { site: wanted, all }),
        () => {},
      );
    const timer = setTimeout(load, wanted.tag ? 120 : 0);
    return () => (clearTimeout(timer), abort.abort());
  });

  const apply = () => view.set({ filter: text.trim() }, { replace: true });

  function look() {
    site = siteAt(text, input.selectionStart ?? text.length);
    active = -1;
  }

  /** Debounces input. Half of a tag's value would match nothing, so that waits for a space or Enter. */
  function typed() {
    look();
    clearTimeout(typing);
    if (!site?.tag) typing = setTimeout(apply, 350);
  }

  async function accept({ inserted }: Suggestion) {
    const { from, to, tag } = site!;
    const rest = text.slice(to);
    text = text.slice(0, from) + inserted + (tag ? rest.trimStart() : rest);
    await tick();
    input.setSelectionRange(from + inserted.length, from + inserted.length);
    if (tag) submit();
    else typed();
  }

  function submit(event?: SubmitEvent) {
    event?.preventDefault();
    clearTimeout(typing);
    site = undefined;
    apply();
  }

  function pressed(event: KeyboardEvent) {
    const { key } = event;
    const chosen = options[active];
    if (key === "ArrowDown" && !site) look();
    else if (key === "ArrowDown" && options.length) active = (active + 1) % options.length;
    else if (key === "ArrowUp" && options.length) active = (active < 1 ? options.length : active) - 1;
    else if ((key === "Enter" || key === "Tab") && chosen) void accept(chosen);
    else if (key === "Escape" && options.length) site = undefined;
    else return;
    event.preventDefault();
  }
</script>

<form role="search" onsubmit={submit}>
  <input
    type="search"
    aria-label="Filter"
    aria-autocomplete="list"
    aria-controls={options.length ? "suggestions" : undefined}
    aria-activedescendant={options[active] ? `suggestion-${active}` : undefined}
    placeholder={PLACEHOLDERS[scope]}
    title="Press / to focus, ? for the syntax"
    autocomplete="off"
    autocapitalize="off"
    spellcheck="false"
    bind:this={input}
    bind:value={text}
    oninput={typed}
    onclick={look}
    onkeydown={pressed}
    onblur={() => view.page === page && submit()}
  />
  {#if options.length}
    <ul id="suggestions" role="listbox" aria-label="Suggestions">
      {#each options as option, at (option.label)}
        <!-- Preventing the default keeps the focus in the input. -->
        <li
          id="suggestion-{at}"
          role="option"
          aria-selected={at === active}
          onmousedown={(event) => (event.preventDefault(), accept(option))}
        >
          <span>{option.label}</span> <span class="quiet">{option.about}</span>
        </li>
      {/each}
    </ul>
  {/if}
</form>

<style>
  form {
    position: relative;
    flex: 0 1 420px;
  }
  input {
    width: 100%;
  }
  ul {
    position: absolute;
    top: 38px;
    z-index: 5;
    width: 100%;
    margin: 0;
    padding: 4px;
    border: 1px solid var(--line);
    border-radius: var(--radius);
    background: var(--surface);
    box-shadow: 0 8px 28px #0003;
    list-style: none;
  }
  li {
    display: flex;
    justify-content: space-between;
    gap: 16px;
    padding: 4px 8px;
    border-radius: 5px;
    cursor: pointer;
  }
  li:hover {
    background: var(--raised);
  }
  li[aria-selected="true"] {
    background: var(--accent-ground);
  }
  li span {
    overflow: hidden;
    text-overflow: ellipsis;
    white-space: nowrap;
  }
  li .quiet {
    flex: 1;
    font-size: 13px;
    text-align: right;
  }
  @media (max-width: 700px) {
    form {
      flex: 1 1 160px;
    }
  }
</style>

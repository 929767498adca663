<!-- Filter input with completion. docs/filters.md has the syntax. -->
<script lang="ts">
  import { tick, untrack } from "svelte";

  import type { ResponseOf } from "../api/types";
  import { view } from "../state/view.svelte";
  import type { Scope } from "./filter";
  import { complete, namesLike, type Caret, type Suggestion } from "./suggestions";

  let { scope }: { scope: Scope } = $props();

  const PLACEHOLDERS: Partial<Record<Scope, string>> = {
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

  /** Undefined once the filter has been submitted. */
  let caret = $state.raw<Caret>();
  let found = $state.raw<{ caret: Caret; completion: ResponseOf<"explore_completion"> }>();
  let isDismissed = $state(false);
  let hasPaused = $state(false);
  let active = $state(-1);
  const completion = $derived(caret && found?.caret === caret ? found.completion : undefined);
  const options = $derived((!isDismissed && completion?.suggestions) || []);

  // Sync with the URL after navigation, but keep a trailing space: the user is still typing.
  $effect(() => {
    const filter = view.typedFilter;
    if (untrack(() => text.trim()) !== filter) text = filter;
  });
  $effect(() => () => clearTimeout(typing));

  $effect(() => {
    const wanted = caret;
    if (!wanted) return;
    const abort = new AbortController();
    const { signal } = abort;
    const load = async () => {
      const completion = await complete(wanted, scope, view.time, signal);
      if (!signal.aborted) found = { caret: wanted, completion };
      if (completion.is_value || !completion.typed) return;
      const suggestions = await namesLike(completion.typed, scope);
      if (!signal.aborted) found = { caret: wanted, completion: { ...completion, suggestions } };
    };
    // Values cost a query, so wait for a pause. If it fails, the page's own queries show why.
    const timer = setTimeout(() => load().catch(() => {}), 120);
    return () => (clearTimeout(timer), abort.abort());
  });
  // Half of a tag's value would match nothing, so that waits for a space or Enter.
  $effect(() => {
    if (!hasPaused || completion?.is_value !== false) return;
    hasPaused = false;
    untrack(apply);
  });

  const apply = () => view.set({ filter: text.trim() }, { replace: true });

  function look() {
    const at = input.selectionStart ?? text.length;
    caret = { before: text.slice(0, at), after: text.slice(at) };
    isDismissed = false;
    active = -1;
  }

  /** Debounces input. */
  function typed() {
    look();
    clearTimeout(typing);
    hasPaused = false;
    typing = setTimeout(() => (hasPaused = true), 350);
  }

  async function accept({ inserted }: Suggestion) {
    const { before, after, is_value } = completion!;
    text = before + inserted + after;
    await tick();
    input.setSelectionRange(before.length + inserted.length, before.length + inserted.length);
    if (is_value) submit();
    else typed();
  }

  function submit(event?: SubmitEvent) {
    event?.preventDefault();
    clearTimeout(typing);
    caret = undefined;
    hasPaused = false;
    apply();
  }

  function pressed(event: KeyboardEvent) {
    const { key } = event;
    const chosen = options[active];
    if (key === "ArrowDown" && (!caret || isDismissed)) look();
    else if (key === "ArrowDown" && options.length) active = (active + 1) % options.length;
    else if (key === "ArrowUp" && options.length) active = (active < 1 ? options.length : active) - 1;
    else if ((key === "Enter" || key === "Tab") && chosen) void accept(chosen);
    else if (key === "Escape" && options.length) isDismissed = true;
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

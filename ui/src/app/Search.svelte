<!-- The Ctrl-K dialog, which leads to any page, service, pod, host, address or trace. -->
<script lang="ts">
  import { view } from "../shared/state/view.svelte";
  import { ENTRIES } from "./navigation";
  import { literalHits, namedHits, textHits, type Hit } from "./search";

  const TYPING_PAUSE_MS = 150;

  let dialog: HTMLDialogElement;
  let text = $state("");
  let active = $state(0);
  let named = $state.raw<{ typed: string; hits: Hit[]; hasMore?: boolean; failure?: string }>();
  /** Enter was pressed before the names had arrived. */
  let isAccepted = $state(false);

  export function open() {
    text = "";
    dialog.showModal();
  }

  const typed = $derived(text.trim());
  const found = $derived(named?.typed === typed ? named : undefined);
  const hits: Hit[] = $derived([
    ...literalHits(typed),
    ...ENTRIES.filter(({ name }) => name.toLowerCase().startsWith(typed.toLowerCase())).map(
      ({ name, path }) => ({ kind: "Page", name, path: `/${path}` }),
    ),
    ...(found ? [...found.hits, ...textHits(typed)] : []),
  ]);

  $effect(() => {
    const wanted = typed;
    [active, isAccepted] = [0, false];
    if (!wanted) return;
    const abort = new AbortController();
    const load = async () => {
      const result = await namedHits(wanted, abort.signal).catch((error: Error) => ({
        hits: [],
        failure: error.message,
      }));
      if (!abort.signal.aborted) named = { typed: wanted, ...result };
    };
    const timer = setTimeout(load, TYPING_PAUSE_MS);
    return () => (clearTimeout(timer), abort.abort());
  });
  $effect(() => {
    if (isAccepted && hits[active] && !found?.failure) go(hits[active]!);
  });

  function go({ path, filter }: Hit) {
    isAccepted = false;
    dialog.close();
    view.go(view.link(path, { filter }));
  }

  function pressed(event: KeyboardEvent) {
    const step = { ArrowDown: 1, ArrowUp: hits.length - 1 }[event.key];
    if (step !== undefined && hits.length) active = (active + step) % hits.length;
    else if (event.key === "Enter" && hits[active]) go(hits[active]!);
    else if (event.key === "Enter") isAccepted = true;
    else return;
    event.preventDefault();
  }
  const reveal = (option: Element) => option.scrollIntoView({ block: "nearest" });
</script>

<dialog bind:this={dialog} aria-label="Search" closedby="any" onclose={() => (text = "")}>
  <input
    role="combobox"
    aria-label="Search"
    aria-expanded="true"
    aria-controls="hits"
    aria-activedescendant={hits[active] && `hit-${active}`}
    placeholder="Service, pod, host, address or trace ID"
    autocomplete="off"
    autocapitalize="off"
    spellcheck="false"
    bind:value={text}
    onkeydown={pressed}
  />
  <ul id="hits" role="listbox" aria-label="Results">
    {#each hits as hit, at (hit.kind + hit.name)}
      <!-- svelte-ignore a11y_click_events_have_key_events -->
      <li
        id="hit-{at}"
        role="option"
        aria-selected={at === active}
        onclick={() => go(hit)}
        {@attach at === active && reveal}
      >
        <span>{hit.name}</span> <small>{hit.kind}</small>
      </li>
    {/each}
  </ul>
  <p role="status" class={found?.failure ? "bad" : "quiet"}>
    {#if typed && !found}Searching …{:else if found?.hasMore}More names match. Keep typing.{/if}
    {found?.failure}
  </p>
</dialog>

<style>
  dialog {
    width: min(560px, 100vw - 24px);
    margin-top: 12vh;
    padding: 8px;
    border: 1px solid var(--line);
    border-radius: 12px;
    background: var(--surface);
    color: var(--text);
  }
  dialog::backdrop {
    background: #0006;
  }
  input {
    width: 100%;
    height: 40px;
    outline-offset: -1px;
  }
  ul {
    overflow-y: auto;
    max-height: 56vh;
    margin: 6px 0 0;
    padding: 0;
    list-style: none;
  }
  li {
    display: flex;
    align-items: baseline;
    justify-content: space-between;
    gap: 16px;
    padding: 6px 11px;
    border-radius: 6px;
    cursor: pointer;
  }
  li span {
    overflow: hidden;
    text-overflow: ellipsis;
    white-space: nowrap;
  }
  li:hover {
    background: var(--raised);
  }
  li[aria-selected="true"] {
    background: var(--accent-ground);
  }
  small {
    color: var(--quiet);
  }
  p {
    padding: 0 11px;
    font-size: 13px;
  }
</style>

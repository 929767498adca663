<!-- The side bar. On narrow screens it is a bar at the top, whose menu opens over the page. -->
<script lang="ts">
  import { session } from "../shared/api/session.svelte";
  import { BASE } from "../shared/state/base";
  import { preferences } from "../shared/state/preferences.svelte";
  import { view } from "../shared/state/view.svelte";
  import { entryLink } from "./links";
  import { logOut } from "./login";
  import { entryAt, SECTIONS } from "./navigation";
  import Selector from "./Selector.svelte";

  let { search, help }: { search: () => void; help: () => void } = $props();

  const THEMES = { system: "light", light: "dark", dark: "system" } as const;
  const SEARCH_KEY = navigator.platform.startsWith("Mac") ? "⌘K" : "Ctrl K";

  const current = $derived(entryAt(view.page, view.subject));
  let isOpen = $state(false);
  const close = () => (isOpen = false);
  const reveal = (link: Element) => link.scrollIntoView({ block: "nearest" });
  $effect(() => void (void current, close()));
</script>

<svelte:window onkeydown={({ key }) => key === "Escape" && close()} />

<header class={{ open: isOpen }}>
  <div class="top">
    <a class="brand" href={view.link("/")} onclick={close}>
      <img src="{BASE}/icon.svg" alt="" width="22" height="22" /> <span>MetaFlow</span>
    </a>
    <button class="search" aria-keyshortcuts="Control+K Meta+K" onclick={() => (close(), search())}>
      Search <span aria-hidden="true">{SEARCH_KEY}</span>
    </button>
    <button class="toggle" aria-expanded={isOpen} aria-controls="menu" onclick={() => (isOpen = !isOpen)}>
      Menu
    </button>
  </div>
  <div id="menu">
    <Selector />
    <nav aria-label="Pages">
      {#each SECTIONS as { name, entries }, at (at)}
        <div role="group" aria-label={name}>
          {#if name}<span aria-hidden="true">{name}</span>{/if}
          {#each entries as entry (entry.path)}
            <a
              href={entryLink(entry)}
              aria-current={entry === current ? "page" : undefined}
              onclick={close}
              {@attach entry === current && reveal}
            >
              {entry.name}
            </a>
          {/each}
        </div>
      {/each}
    </nav>
    {#if session.status?.who}
      <p class="who quiet">{session.status.who.replace(/^user:/, "")} · {session.status.role}</p>
    {/if}
    <div class="foot">
      <button
        aria-label="Theme: {preferences.theme}"
        title="Theme: {preferences.theme}"
        onclick={() => (preferences.theme = THEMES[preferences.theme])}
      >
        {{ system: "◐", light: "○", dark: "●" }[preferences.theme]}
      </button>
      <button aria-label="Help" title="Help and shortcuts (?)" onclick={help}>?</button>
      {#if session.status?.expires}
        <button title="Logged in as {session.status.who} ({session.status.role})" onclick={logOut}>
          Log out
        </button>
      {/if}
    </div>
  </div>
</header>

<style>
  header {
    position: fixed;
    inset: 0 auto 0 0;
    z-index: 6;
    display: flex;
    flex-direction: column;
    width: var(--side-bar);
    border-right: 1px solid var(--line);
    background: var(--surface);
  }
  .top {
    display: grid;
    gap: 10px;
    padding: 14px 10px 6px;
  }
  .who {
    padding: 6px 18px 0;
    font-size: 12.5px;
    overflow-wrap: anywhere;
  }
  .brand {
    display: flex;
    align-items: center;
    gap: 8px;
    padding: 0 8px;
    color: var(--text);
    font-weight: 680;
    letter-spacing: -0.01em;
  }
  a:hover {
    text-decoration: none;
  }
  .search {
    justify-content: space-between;
    height: 30px;
    padding: 0 8px;
    color: var(--quiet);
    font-size: 13px;
  }
  .search span {
    font-size: 11.5px;
  }
  .toggle {
    display: none;
  }
  #menu {
    display: flex;
    flex: 1;
    flex-direction: column;
    min-height: 0;
  }
  nav {
    flex: 1;
    overflow-y: auto;
    padding: 0 10px;
    scrollbar-width: thin;
  }
  nav div {
    display: grid;
    margin-top: 9px;
  }
  nav span {
    padding: 1px 8px;
    color: var(--quiet);
    font-size: 11px;
    letter-spacing: 0.04em;
    text-transform: uppercase;
  }
  nav a {
    padding: 0 8px;
    border-radius: 6px;
    color: var(--text);
    font-size: 13.5px;
    line-height: 26px;
    outline-offset: -2px;
  }
  nav a:hover,
  .foot button:hover {
    background: var(--raised);
  }
  nav a[aria-current] {
    background: var(--accent-ground);
    font-weight: 600;
  }
  .foot {
    display: flex;
    padding: 6px 10px;
  }
  .foot button {
    height: 30px;
    border: 0;
    background: none;
    color: var(--quiet);
  }
  @media (max-width: 900px) {
    header {
      position: static;
      width: auto;
      border-right: 0;
      border-bottom: 1px solid var(--line);
    }
    header.open {
      position: fixed;
      inset: 0;
    }
    .top {
      grid-template-columns: 1fr auto auto;
      gap: 8px;
      padding: 7px 12px 7px 4px;
    }
    .search,
    .toggle {
      display: inline-flex;
      height: 34px;
      padding: 0 11px;
      font-size: inherit;
    }
    .search span,
    header:not(.open) #menu {
      display: none;
    }
    nav div {
      grid-template-columns: 1fr 1fr;
    }
    nav span {
      grid-column: 1 / -1;
    }
    nav a {
      font-size: 15px;
      line-height: 38px;
    }
  }
</style>

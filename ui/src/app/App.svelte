<!-- Application shell: navigation, keyboard shortcuts and the login. -->
<script lang="ts">
  import { tick } from "svelte";

  import { session } from "../shared/api/session.svelte";
  import { PAGES, pageAt } from "../shared/page/pages";
  import { preferences } from "../shared/state/preferences.svelte";
  import { view } from "../shared/state/view.svelte";
  import Help from "./Help.svelte";
  import { pressed } from "./keys";
  import { followLink } from "./links";
  import { logOut } from "./login";
  import LoginDialog from "./LoginDialog.svelte";
  import PartialBanner from "./PartialBanner.svelte";
  import { ROUTES } from "./routes";
  import { restoreScroll } from "./scroll";
  import StaleBanner from "./StaleBanner.svelte";

  const page = $derived(pageAt(view.page));
  let help = $state<Help>();

  // On navigation, focus the heading so that screen readers announce the new page.
  let shown = view.page + view.subject;
  $effect(() => {
    const next = view.page + view.subject;
    if (next === shown) return;
    shown = next;
    restoreScroll(view.scrolled);
    void tick().then(() => document.querySelector<HTMLElement>("h1")?.focus({ preventScroll: true }));
  });

  // The navigation bar overflows on phones, so scroll the current page into view.
  let nav: HTMLElement;
  $effect(() => {
    void page;
    nav.querySelector("[aria-current]")?.scrollIntoView({ block: "nearest", inline: "nearest" });
  });

  const THEMES = { system: "light", light: "dark", dark: "system" } as const;
  // The filter carries over to every page that supports one.
  const link = (path: string, uses: string[]) =>
    view.link(`/${path}`, { filter: uses.includes("filter") ? view.filter : undefined });
</script>

<svelte:document onclick={followLink} />
<svelte:window onkeydown={(event) => pressed(event, () => help?.open())} />

<a class="skip" href="#content">Skip to content</a>
<header>
  <a class="brand" href={view.link("/services")}>
    <img src="/icon.svg" alt="" width="22" height="22" /> <span>MetaFlow</span>
  </a>
  <nav aria-label="Pages" bind:this={nav}>
    {#each PAGES.filter((page) => !page.under) as { path, name, uses } (path)}
      <a href={link(path, uses)} aria-current={[page?.path, page?.under].includes(path) ? "page" : undefined}>
        {name}
      </a>
    {/each}
  </nav>
  {#if session.status?.expires}
    <button title="Logged in as {session.status.who} ({session.status.role})" onclick={logOut}>
      Log out
    </button>
  {/if}
  <button
    class="icon"
    aria-label="Theme: {preferences.theme}"
    title="Theme: {preferences.theme}"
    onclick={() => (preferences.theme = THEMES[preferences.theme])}
  >
    {{ system: "◐", light: "○", dark: "●" }[preferences.theme]}
  </button>
  <button class="icon" aria-label="Help" title="Help and shortcuts (?)" onclick={() => help?.open()}>
    ?
  </button>
</header>

<main id="content">
  <StaleBanner />
  <PartialBanner />
  {#if page}
    {#await ROUTES[page.path]() then { default: Content }}
      {#key page.path + (page.under ? view.subject : "")}
        <svelte:boundary>
          <Content />
          {#snippet failed(error, reset)}
            <h1>{page.name}</h1>
            <p>Failed to render this page: {error}.</p>
            <p><button onclick={reset}>Try again</button></p>
          {/snippet}
        </svelte:boundary>
      {/key}
    {:catch}
      <h1>{page.name}</h1>
      <p>
        Failed to load this page. The node may have been upgraded: <b>reload the page</b>.
      </p>
    {/await}
  {:else}
    <h1>Page “{view.page}” not found</h1>
    <p><a href={view.link("/services")}>Show all services</a></p>
  {/if}
</main>

<LoginDialog />
<Help bind:this={help} />

<style>
  .skip {
    position: absolute;
    left: -999px;
  }
  .skip:focus {
    left: 8px;
    z-index: 9;
    padding: 8px;
    background: var(--surface);
  }
  header {
    display: flex;
    align-items: center;
    gap: 8px;
    height: 48px;
    padding: 0 20px;
    border-bottom: 1px solid var(--line);
    background: var(--surface);
  }
  .brand {
    display: flex;
    align-items: center;
    gap: 8px;
    margin-right: 14px;
    color: var(--text);
    font-weight: 680;
    letter-spacing: -0.01em;
  }
  .brand:hover {
    text-decoration: none;
  }
  nav {
    display: flex;
    flex: 1;
    align-self: stretch;
    overflow-x: auto;
    scrollbar-width: none;
  }
  nav a {
    display: flex;
    align-items: center;
    padding: 2px 11px 0;
    border-bottom: 2px solid transparent;
    color: var(--quiet);
    font-weight: 500;
  }
  nav a:hover {
    color: var(--text);
    text-decoration: none;
  }
  nav a:focus-visible {
    outline-offset: -2px;
  }
  nav a[aria-current] {
    border-color: var(--accent);
    color: var(--text);
  }
  .icon {
    justify-content: center;
    width: 30px;
    height: 30px;
    padding: 0;
    border: 0;
    background: none;
    color: var(--quiet);
    font-weight: 600;
  }
  .icon:hover {
    background: var(--raised);
    color: var(--text);
  }
  main {
    max-width: 1760px;
    margin: 0 auto;
    padding: 16px 20px 40px;
  }
  @media (max-width: 700px) {
    header {
      flex-wrap: wrap;
      height: auto;
      padding: 6px 12px 0;
      gap: 0 2px;
    }
    .brand {
      flex: 1;
    }
    /* Give the navigation its own row. */
    nav {
      order: 1;
      flex-basis: 100%;
      justify-content: space-between;
      height: 36px;
      font-size: 13px;
    }
    nav a {
      padding: 2px 7px 0;
    }
    main {
      padding: 12px 12px 32px;
    }
  }
</style>

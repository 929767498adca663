<!-- Application shell: navigation, keyboard shortcuts and the login. -->
<script lang="ts">
  import { pageAt } from "../shared/page/pages";
  import { view } from "../shared/state/view.svelte";
  import Help from "./Help.svelte";
  import { pressed } from "./keys";
  import { followLink } from "./links";
  import LoginDialog from "./LoginDialog.svelte";
  import PartialBanner from "./PartialBanner.svelte";
  import { ROUTES } from "./routes";
  import { restoreScroll } from "./scroll";
  import Search from "./Search.svelte";
  import SideBar from "./SideBar.svelte";
  import StaleBanner from "./StaleBanner.svelte";

  const page = $derived(pageAt(view.page));
  let help = $state<Help>();
  let search = $state<Search>();
  const dialogs = { help: () => help?.open(), search: () => search?.open() };

  let shown = view.page + view.subject;
  $effect(() => {
    const next = view.page + view.subject;
    if (next === shown) return;
    shown = next;
    restoreScroll(view.scrolled);
  });
</script>

<svelte:document onclick={followLink} />
<svelte:window onkeydown={(event) => pressed(event, dialogs)} />

<a class="skip" href="#content">Skip to content</a>
<SideBar {...dialogs} />

<main id="content">
  <StaleBanner />
  <PartialBanner />
  {#if page}
    <!-- Outermost, so that the previous page is not mounted at the new URL while the next one loads. -->
    {#key page.path + (page.under ? view.subject : "")}
      {#await ROUTES[page.path]() then { default: Content }}
        <svelte:boundary>
          <Content />
          {#snippet failed(error, reset)}
            <h1>{page.name}</h1>
            <p>Failed to render this page: {error}.</p>
            <p><button onclick={reset}>Try again</button></p>
          {/snippet}
        </svelte:boundary>
      {:catch}
        <h1>{page.name}</h1>
        <p>
          Failed to load this page. The node may have been upgraded: <b>reload the page</b>.
        </p>
      {/await}
    {/key}
  {:else}
    <h1>Page “{view.page}” not found</h1>
    <p><a href={view.link("/services")}>Show all services</a></p>
  {/if}
</main>

<LoginDialog />
<Search bind:this={search} />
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
  main {
    margin-left: var(--side-bar);
    padding: 16px max(20px, (100% - var(--side-bar) - 1720px) / 2) 40px;
  }
  @media (max-width: 900px) {
    main {
      margin-left: 0;
      padding: 12px 12px 32px;
    }
  }
</style>

<!-- Offers the ways to log in when the node requires it. -->
<script lang="ts">
  import { session } from "../shared/api/session.svelte";
  import { BASE } from "../shared/state/base";
  import { view } from "../shared/state/view.svelte";
  import { followLoginLink, loadSession, logIn } from "./login";

  let dialog: HTMLDialogElement;
  let value = $state("");
  const oidcUrl = $derived(session.status?.oidc_url);
  // The node appends this to its public URL.
  const next = $derived(view.linkHere({}).slice(BASE.length));

  $effect(() => {
    if (session.isLoginRequired) dialog.showModal();
    else dialog.close();
    void loadSession();
  });

  async function submit(event: SubmitEvent) {
    event.preventDefault();
    const token = value;
    value = "";
    await logIn(token);
  }
</script>

<svelte:window onhashchange={followLoginLink} />

<dialog bind:this={dialog} aria-labelledby="login-title" onclose={() => (session.isLoginRequired = false)}>
  <form onsubmit={submit}>
    <h2 id="login-title">Log in to MetaFlow</h2>
    {#if session.error}<p class="bad" role="alert">The login failed: {session.error}</p>{/if}
    {#if oidcUrl}
      <button
        type="button"
        class="main"
        onclick={() => location.assign(`${oidcUrl}?${new URLSearchParams({ next })}`)}
      >
        Log in with single sign-on
      </button>
    {:else}
      <p class="quiet">
        Enter a token, or run <code>sudo metaflow login</code> on the node's host for a link that logs you in.
      </p>
    {/if}
    <label>Token <input type="password" autocomplete="off" required bind:value /></label>
    <button class={{ main: !oidcUrl }}>Log in with the token</button>
  </form>
</dialog>

<style>
  dialog {
    width: min(440px, calc(100vw - 24px));
    padding: 20px;
    border: 1px solid var(--line);
    border-radius: 12px;
    background: var(--surface);
    color: var(--text);
  }
  dialog::backdrop {
    background: #0006;
  }
  form,
  label {
    display: grid;
    gap: 10px;
  }
  label {
    gap: 4px;
  }
  button {
    justify-self: start;
  }
</style>

<!-- Prompts for a token when the node requires one. -->
<script lang="ts">
  import { token } from "../shared/api/token.svelte";

  let dialog: HTMLDialogElement;
  let value = $state("");

  $effect(() => {
    if (token.wanted && !dialog.open) dialog.showModal();
  });

  function save() {
    token.set(value);
    value = "";
  }
</script>

<dialog bind:this={dialog} aria-labelledby="token-title" onclose={() => (token.wanted = "")}>
  <form method="dialog" onsubmit={save}>
    <h2 id="token-title">Authentication required</h2>
    {#if token.isSet}<p class="bad" role="alert">The token was rejected: {token.wanted}</p>{/if}
    <p class="quiet">
      Ask the cluster administrator for a token with read access. It is stored in this tab until you close it.
    </p>
    <label>Token <input type="password" autocomplete="off" required bind:value /></label>
    <button class="main">Continue</button>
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

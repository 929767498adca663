<!-- A modal form. It stays open to show an error, or the lines that `submit` returns. -->
<script lang="ts">
  import type { Snippet } from "svelte";

  import { ApiError } from "../api/client";

  interface Props {
    title: string;
    /** The submit button's text. */
    name: string;
    submit: (form: FormData) => void | Promise<void | string[]>;
    close: () => void;
    /** Called if the user leaves without submitting. The dialog stays until it resolves to true. */
    mayCancel?: () => Promise<boolean>;
    isWide?: boolean;
    children?: Snippet;
  }
  let { title, name, submit, close, mayCancel, isWide, children }: Props = $props();

  let isLoading = $state(false);
  let failure = $state("");
  let result = $state.raw<string[]>();
  let isDone = false;
  let dialog: HTMLDialogElement;
  let cancel: HTMLButtonElement;
  $effect(() => {
    dialog.showModal();
    // Enter must not confirm a question that the user did not expect.
    if (!children) cancel.focus();
  });

  /** A browser may close a question and the dialog below it with one Escape, which would ask it again. */
  function pressed(event: KeyboardEvent) {
    if (event.key !== "Escape" || children) return;
    event.preventDefault();
    dialog.close();
  }

  async function submitted(event: SubmitEvent & { currentTarget: HTMLFormElement }) {
    event.preventDefault();
    [failure, isLoading] = ["", true];
    try {
      result = (await submit(new FormData(event.currentTarget))) ?? undefined;
      isDone = true;
      if (!result) dialog?.close();
    } catch (error) {
      if (!(error instanceof ApiError)) throw error;
      failure = error.message;
    } finally {
      isLoading = false;
    }
  }

  /** Browsers do not always let a page prevent Escape from closing a dialog. */
  async function closed() {
    if (isDone || !mayCancel) return close();
    dialog.showModal();
    if (!(await mayCancel())) return;
    // Unlike its removal, this returns the focus.
    isDone = true;
    dialog.close();
  }
</script>

<dialog bind:this={dialog} class={{ isWide }} aria-label={title} onclose={closed} onkeydown={pressed}>
  <form onsubmit={submitted}>
    <h2>{title}</h2>
    {#if result}<pre role="status">{result.join("\n")}</pre>{:else}{@render children?.()}{/if}
    {#if failure}<p class="bad" role="alert">{failure}</p>{/if}
    <div class="buttons">
      {#if !result}<button class="main" disabled={isLoading}>{name}</button>{/if}
      <button type="button" bind:this={cancel} onclick={() => dialog.close()}>
        {result ? "Close" : "Cancel"}
      </button>
    </div>
  </form>
</dialog>

<style>
  dialog {
    width: min(620px, calc(100vw - 24px));
    padding: 20px;
    border: 1px solid var(--line);
    border-radius: 12px;
    background: var(--surface);
    color: var(--text);
    font-size: 14px;
    overflow-wrap: anywhere;
  }
  .isWide {
    width: min(960px, calc(100vw - 24px));
  }
  dialog::backdrop {
    background: #0006;
  }
  form,
  form :global(label) {
    display: grid;
    grid-template-columns: minmax(0, 1fr);
    gap: 12px;
  }
  form :global(label) {
    gap: 4px;
  }
  form :global(label.choice) {
    display: flex;
    align-items: center;
    gap: 6px;
  }
  form :global(textarea) {
    padding: 8px 11px;
    border: 1px solid var(--line);
    border-radius: 7px;
    background: var(--surface);
    resize: vertical;
  }
  form :global([type="file"]) {
    padding: 0;
    border: 0;
  }
  pre {
    margin: 0;
    white-space: pre-wrap;
  }
  .buttons {
    display: flex;
    gap: 10px;
  }
  button:disabled {
    opacity: 0.5;
  }
</style>

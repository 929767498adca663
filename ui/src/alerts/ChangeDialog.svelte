<!-- Button that opens a form and posts the change that it describes to /v1/alerts. -->
<script lang="ts">
  import type { Snippet } from "svelte";

  import { ApiError, post } from "../shared/api/client";
  import type { Schema } from "../shared/api/types";
  import { clock } from "../shared/state/clock.svelte";

  interface Props {
    /** The button's text. */
    name: string;
    title: string;
    /** Builds the request from the values of the form's fields. */
    change: (field: (name: string) => string) => Schema["AlertChange"];
    /** Whether to show the response instead of closing. */
    showsResult?: boolean;
    children?: Snippet;
  }
  let { name, title, change, showsResult = false, children }: Props = $props();

  let isOpen = $state(false);
  let isLoading = $state(false);
  let failure = $state("");
  let result = $state.raw<string[]>();
  let dialog = $state<HTMLDialogElement>();
  $effect(() => dialog?.showModal());

  async function submit(event: SubmitEvent & { currentTarget: HTMLFormElement }) {
    event.preventDefault();
    const form = new FormData(event.currentTarget);
    [failure, isLoading] = ["", true];
    try {
      const body = change((field) => `${form.get(field) ?? ""}`);
      const { summary, warnings } = await post<Schema["AlertChangeResponse"]>("/v1/alerts", body);
      if (showsResult) result = [...summary, ...warnings.map((text) => `warning: ${text}`)];
      else dialog?.close();
      clock.refresh();
    } catch (error) {
      if (!(error instanceof ApiError)) throw error;
      failure = error.message;
    } finally {
      isLoading = false;
    }
  }
</script>

<button class="plain" {title} onclick={() => ([isOpen, failure, result] = [true, "", undefined])}>
  {name}
</button>
{#if isOpen}
  <dialog bind:this={dialog} aria-label={title} onclose={() => (isOpen = false)}>
    <form onsubmit={submit}>
      <h2>{title}</h2>
      {#if result}<pre role="status">{result.join("\n")}</pre>{:else}{@render children?.()}{/if}
      {#if failure}<p class="bad" role="alert">{failure}</p>{/if}
      <div class="buttons">
        {#if !result}<button class="main" disabled={isLoading}>{name}</button>{/if}
        <button type="button" onclick={() => dialog?.close()}>{result ? "Close" : "Cancel"}</button>
      </div>
    </form>
  </dialog>
{/if}

<style>
  dialog {
    width: min(620px, calc(100vw - 24px));
    padding: 20px;
    border: 1px solid var(--line);
    border-radius: 12px;
    background: var(--surface);
    color: var(--text);
    overflow-wrap: anywhere;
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
  form :global(textarea) {
    padding: 8px 11px;
    border: 1px solid var(--line);
    border-radius: 7px;
    background: var(--surface);
    resize: vertical;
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

<!-- Button that changes an agent group after a dry run and confirmation. -->
<script lang="ts">
  import { ApiError, post } from "../../shared/api/client";
  import { session } from "../../shared/api/session.svelte";
  import type { Schema } from "../../shared/api/types";
  import { clock } from "../../shared/state/clock.svelte";

  interface Props {
    name: string;
    change: Schema["GroupChange"];
  }
  let { name, change }: Props = $props();

  let dialog: HTMLDialogElement;
  let plan = $state.raw<Schema["ChangeResult"]>();
  let failure = $state("");
  let isLoading = $state(false);

  async function submit(isDryRun: boolean) {
    failure = "";
    isLoading = true;
    try {
      plan = await post<Schema["ChangeResult"]>("/v1/agent-groups", { change, dry_run: isDryRun });
      if (!isDryRun) {
        dialog.close();
        clock.refresh();
      }
    } catch (error) {
      if (!(error instanceof ApiError)) throw error;
      failure = error.message;
    } finally {
      isLoading = false;
    }
  }

  function open() {
    plan = undefined;
    dialog.showModal();
    void submit(true);
  }
</script>

{#if session.may("admin")}<button onclick={open}>{name}</button>{/if}
<dialog bind:this={dialog} aria-label={name}>
  <h2>{name}</h2>
  {#if plan}
    <pre>{plan.summary.join("\n")}</pre>
    <p>{plan.agents} {plan.agents === 1 ? "agent" : "agents"} will be reconfigured.</p>
  {:else if !failure}
    <p class="quiet">Previewing the change …</p>
  {/if}
  {#if failure}<p class="bad" role="alert">{failure}</p>{/if}
  <form method="dialog">
    <button type="button" class="main" disabled={!plan || isLoading} onclick={() => submit(false)}>
      {name}
    </button>
    <button>Cancel</button>
  </form>
</dialog>

<style>
  dialog {
    width: min(520px, calc(100vw - 24px));
    padding: 20px;
    border: 1px solid var(--line);
    border-radius: 12px;
    background: var(--surface);
    color: var(--text);
  }
  dialog::backdrop {
    background: #0006;
  }
  pre {
    margin: 12px 0;
    padding: 10px 12px;
    border-radius: 6px;
    background: var(--raised);
    white-space: pre-wrap;
  }
  p {
    margin: 12px 0;
  }
  form {
    display: flex;
    gap: 10px;
  }
  button:disabled {
    opacity: 0.5;
  }
</style>

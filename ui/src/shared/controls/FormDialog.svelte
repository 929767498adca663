<!-- A button that opens a Dialog with the same name, for the users who may submit it. -->
<script lang="ts">
  import type { ComponentProps } from "svelte";

  import { session } from "../api/session.svelte";
  import type { Schema } from "../api/types";
  import Dialog from "./Dialog.svelte";

  interface Props extends Omit<ComponentProps<typeof Dialog>, "close"> {
    isPlain?: boolean;
    needs?: Schema["Role"];
  }
  let { isPlain = true, needs = "editor", ...props }: Props = $props();

  let isOpen = $state(false);
</script>

{#if session.may(needs)}
  <button type="button" class={{ plain: isPlain }} title={props.title} onclick={() => (isOpen = true)}>
    {props.name}
  </button>
{/if}
{#if isOpen}<Dialog {...props} close={() => (isOpen = false)} />{/if}

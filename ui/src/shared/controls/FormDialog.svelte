<!-- A button that opens a Dialog with the same name. -->
<script lang="ts">
  import type { ComponentProps } from "svelte";

  import Dialog from "./Dialog.svelte";

  let { isPlain = true, ...props }: Omit<ComponentProps<typeof Dialog>, "close"> & { isPlain?: boolean } =
    $props();

  let isOpen = $state(false);
</script>

<button type="button" class={{ plain: isPlain }} title={props.title} onclick={() => (isOpen = true)}>
  {props.name}
</button>
{#if isOpen}<Dialog {...props} close={() => (isOpen = false)} />{/if}

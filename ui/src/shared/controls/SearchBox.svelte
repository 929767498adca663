<!-- In-page search, bound to the `find` URL parameter. -->
<script lang="ts">
  import { untrack } from "svelte";

  import { view } from "../state/view.svelte";

  let { label, placeholder = label }: { label: string; placeholder?: string } = $props();

  let text = $state(view.get("find"));
  let typing: ReturnType<typeof setTimeout> | undefined;

  // Sync with the URL after navigation, but keep a trailing space: the user is still typing.
  $effect(() => {
    const find = view.get("find");
    if (untrack(() => text.trim()) !== find) text = find;
  });
  $effect(() => () => clearTimeout(typing));

  function typed() {
    clearTimeout(typing);
    typing = setTimeout(() => view.set({ find: text.trim() }, { replace: true }), 250);
  }
</script>

<input
  type="search"
  aria-label={label}
  {placeholder}
  autocomplete="off"
  autocapitalize="off"
  spellcheck="false"
  bind:value={text}
  oninput={typed}
/>

<style>
  input {
    flex: 0 1 260px;
    min-width: 0;
  }
  @media (max-width: 700px) {
    input {
      flex: 1 1 140px;
    }
  }
</style>

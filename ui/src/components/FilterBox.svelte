<!-- Filter input. See api/filter.ts for the syntax. -->
<script lang="ts">
  import { untrack } from "svelte";

  import { view } from "../state/view.svelte";

  let text = $state(view.filter);
  let typing: ReturnType<typeof setTimeout> | undefined;

  // Sync with the URL after navigation, but keep a trailing space: the user is still typing.
  $effect(() => {
    const { filter } = view;
    if (untrack(() => text.trim()) !== filter) text = filter;
  });
  $effect(() => () => clearTimeout(typing));

  const apply = () => view.set({ filter: text.trim() }, { replace: true });

  /** Debounces input. */
  function typed() {
    clearTimeout(typing);
    typing = setTimeout(apply, 350);
  }

  function submit(event: SubmitEvent) {
    event.preventDefault();
    clearTimeout(typing);
    apply();
  }
</script>

<form role="search" onsubmit={submit}>
  <input
    type="search"
    aria-label="Filter"
    placeholder="Filter: name, host=…, protocol=…"
    title="Press / to focus, ? for the syntax"
    autocomplete="off"
    autocapitalize="off"
    spellcheck="false"
    bind:value={text}
    oninput={typed}
  />
</form>

<style>
  form {
    flex: 0 1 340px;
  }
  input {
    width: 100%;
  }
  @media (max-width: 700px) {
    form {
      flex: 1 1 160px;
    }
  }
</style>

<!-- Chooses the values of a variable. Its options are loaded when it is opened. -->
<script lang="ts">
  import { createResource } from "../shared/api/resource.svelte";
  import ResourceView from "../shared/page/ResourceView.svelte";
  import { clock } from "../shared/state/clock.svelte";
  import { view } from "../shared/state/view.svelte";
  import type { Bindings } from "./data/interpolate";
  import type { Variable } from "./data/model";
  import { ALL, optionsOf } from "./data/variables";

  interface Props {
    variable: Variable;
    bindings: Bindings;
    choose: (values: string[]) => void;
  }
  let { variable, bindings, choose }: Props = $props();

  const LISTED_MAX = 200;

  const label = $derived(`${variable.label || variable.name}`);
  const binding = $derived(bindings.get(variable.name));
  const chosen = $derived(binding?.all === undefined ? (binding?.values ?? []) : [ALL]);
  const texts = $derived(chosen[0] === ALL ? ["All"] : (binding?.texts ?? chosen));
  let isOpen = $state(false);
  let search = $state("");
  let picker = $state<HTMLElement>();
  const options = createResource(
    async (signal) => {
      if (!isOpen) return undefined;
      const found = await optionsOf(
        variable,
        { range: clock.range(view.time), now: clock.now(), bindings },
        signal,
      );
      return variable.includeAll ? [{ text: "All", value: ALL }, ...found] : found;
    },
    { live: false },
  );

  function pick(value: string) {
    const isSingle = !variable.multi || value === ALL;
    const others = chosen.filter((it) => it !== value && it !== ALL);
    choose(isSingle ? [value] : chosen.includes(value) ? others : [...others, value]);
    isOpen = !isSingle;
  }
</script>

<svelte:document
  onpointerdown={({ target }) => (isOpen &&= picker!.contains(target as Node))}
  onkeydown={({ key }) => (isOpen &&= key !== "Escape")}
/>

{#if variable.type === "textbox"}
  <label>
    <span class="quiet">{label}</span>
    <input value={chosen[0] ?? ""} onchange={({ currentTarget }) => choose([currentTarget.value])} />
  </label>
{:else}
  <details bind:this={picker} bind:open={isOpen}>
    <summary class="button">
      <span class="quiet">{label}</span>
      <span class="value">{binding?.failure ? "(failed)" : texts.join(", ") || "(none)"}</span>
    </summary>
    {#if isOpen}
      <div role="group" aria-label={label}>
        <input aria-label="Find a value" placeholder="Find" bind:value={search} />
        <ResourceView of={options}>
          {#snippet children(all = [])}
            {const found = $derived(
              all.filter(({ text }) => text.toLowerCase().includes(search.toLowerCase())),
            )}
            {#each found.slice(0, LISTED_MAX) as { text, value }, at (at)}
              <button aria-pressed={texts.includes(text)} onclick={() => pick(value)}>{text}</button>
            {:else}
              <p class="quiet">No values</p>
            {/each}
            {#if found.length > LISTED_MAX}<p class="quiet">and {found.length - LISTED_MAX} more</p>{/if}
          {/snippet}
        </ResourceView>
      </div>
    {/if}
  </details>
{/if}

<style>
  details {
    position: relative;
    max-width: 100%;
  }
  label {
    display: flex;
    align-items: center;
    gap: 6px;
  }
  .value {
    overflow: hidden;
    max-width: 24ch;
    text-overflow: ellipsis;
  }
  div {
    position: absolute;
    z-index: 6;
    overflow-y: auto;
    width: min(300px, 60vw);
    max-height: 360px;
    margin-top: 4px;
    padding: 6px;
    border: 1px solid var(--line);
    border-radius: var(--radius);
    background: var(--surface);
    box-shadow: 0 6px 20px #0002;
  }
  div input {
    width: 100%;
    margin-bottom: 4px;
  }
  button,
  p {
    width: 100%;
    height: auto;
    padding: 4px 10px;
    border: 0;
    text-align: left;
    white-space: normal;
    overflow-wrap: anywhere;
  }
  button:hover {
    background: var(--raised);
  }
  [aria-pressed="true"] {
    background: var(--accent-ground);
  }
</style>

<!-- An input that adds a tag or attribute to a list of fields in the URL. -->
<script lang="ts">
  import { fieldNames } from "../shared/filter/suggestions";
  import { view } from "../shared/state/view.svelte";
  import { isField, type Signal } from "./signals";

  interface Props {
    signal: Signal;
    label: string;
    parameter: string;
    tags: string[];
  }
  let { signal, label, parameter, tags }: Props = $props();

  const id = $props.id();
  let text = $state("");
  let known = $state.raw<string[]>([]);

  const isUsable = (name: string) => isField(name, parameter === "columns");

  async function load() {
    // Without suggestions, any field can still be typed.
    const found = await fieldNames(signal.name).catch(() => undefined);
    const names = [...signal.columns, ...(found?.fields ?? []).map(({ label }) => label)];
    known = [...new Set(names)].filter((name) => isUsable(name) && !found?.filter_only.includes(name));
  }

  function add(event?: SubmitEvent) {
    event?.preventDefault();
    if (!isUsable(text.trim())) return;
    view.set({ [parameter]: [...new Set([...tags, text.trim()])].join(",") });
    text = "";
  }
  /** Choosing a suggestion needs no Enter. */
  const typed = (event: Event) =>
    ((event as InputEvent).inputType ?? "insertReplacementText") === "insertReplacementText" && add();
</script>

<form onsubmit={add}>
  <input
    aria-label={label}
    placeholder={label}
    list={id}
    autocomplete="off"
    autocapitalize="off"
    spellcheck="false"
    bind:value={text}
    onfocus={load}
    oninput={typed}
  />
  <datalist {id}>
    {#each known as name (name)}<option value={name}></option>{/each}
  </datalist>
</form>

<style>
  input {
    width: 100%;
    height: 30px;
    font-size: 13px;
  }
</style>

<!-- An input that adds a tag or attribute to a list of fields in the URL. -->
<script lang="ts">
  import { names } from "../shared/api/catalog";
  import { isTag, TAGS } from "../shared/filter/filter";
  import { view } from "../shared/state/view.svelte";
  import type { Signal } from "./signals";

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

  async function load() {
    // Without suggestions, any field can still be typed.
    const all = await names({ kind: "tags", table: signal.name }).catch(() => []);
    const aliased = new Set(Object.values(TAGS));
    const others = all
      .map(({ name }) => name)
      .filter((name) => !/_(id|key)$/.test(name) && !aliased.has(name));
    known = [...new Set([...signal.columns, ...signal.tags, ...others])].filter(isTag);
  }

  function add(event?: SubmitEvent) {
    event?.preventDefault();
    if (!isTag(text.trim())) return;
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

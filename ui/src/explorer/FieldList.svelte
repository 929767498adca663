<!-- Edits a list of fields in the URL, such as the columns. -->
<script lang="ts">
  import { view } from "../shared/state/view.svelte";
  import FieldPicker from "./FieldPicker.svelte";
  import { toggled } from "./links";
  import { titleOf, type Signal } from "./signals";

  let props: { signal: Signal; label: string; parameter: string; tags: string[] } = $props();
</script>

<div>
  {#each props.tags as tag (tag)}
    <a
      class="chip"
      href={view.linkHere({ [props.parameter]: toggled(props.tags, tag) })}
      aria-label="Remove {titleOf(tag)}"
    >
      {titleOf(tag)} <span class="quiet">✕</span>
    </a>
  {/each}
  <FieldPicker {...props} />
  {#if view.get(props.parameter)}<a href={view.linkHere({ [props.parameter]: undefined })}>Reset</a>{/if}
</div>

<style>
  div {
    display: flex;
    flex-wrap: wrap;
    align-items: center;
    gap: 6px 8px;
    font-size: 13px;
  }
</style>

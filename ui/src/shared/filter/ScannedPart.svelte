<!-- Says that a page shows only the end of its range, and offers the rest. -->
<script module lang="ts">
  import { seconds as lengthOf } from "../state/buckets";
  import { view } from "../state/view.svelte";

  /** The parameter has the length of the range that the user asked for. A longer one needs another click. */
  const isAllRead = $derived(Number(view.get("read")) >= lengthOf(view.time));

  /** Whether the user has asked for the whole range. Call it before a resource's first `await`. */
  export const readsAll = () => isAllRead;
</script>

<script lang="ts">
  import { longDuration } from "../format";

  let { seconds }: { seconds?: number | null } = $props();
</script>

{#if seconds}
  <p role="status">
    <b class="warn">Only the last {longDuration(seconds)} of the range.</b>
    This filter or grouping has to read many rows.
    {#if isAllRead}
      <a href={view.linkHere({ read: undefined })}>Stop reading the rest</a>
    {:else}
      <a href={view.linkHere({ read: `${Math.ceil(lengthOf(view.time))}` })}>Read the whole range</a>
    {/if}
  </p>
{/if}

<style>
  p {
    margin-bottom: 12px;
  }
  b {
    font-weight: 550;
  }
</style>

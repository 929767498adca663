<!-- Says that a page shows only the end of its range, and offers the rest; see scan.ts. -->
<script module lang="ts">
  import type { Query } from "../api/rows";
  import { clock } from "../state/clock.svelte";
  import { view } from "../state/view.svelte";
  import { scannedPart, type Scan } from "./scan";
  import { seconds } from "./statement";

  /** The parameter has the length of the range that the user asked for. A longer one needs another click. */
  const readsAll = $derived(Number(view.get("read")) >= seconds(view.time));

  /** `scannedPart`, unless the user has asked for all. Call it before a resource's first `await`. */
  export const partFinder = (query: Query) =>
    readsAll ? async () => undefined : (scan: Scan) => scannedPart(query, scan, clock.now());
</script>

<script lang="ts">
  import { longDuration } from "../format";
  import type { Time } from "../state/url";

  let { part }: { part?: Time } = $props();
</script>

{#if part}
  <p role="status">
    <b class="warn">Only the last {longDuration(seconds(part))} of the range.</b>
    This filter or grouping has to read many rows.
    {#if readsAll}
      <a href={view.linkHere({ read: undefined })}>Stop reading the rest</a>
    {:else}
      <a href={view.linkHere({ read: `${Math.ceil(seconds(view.time))}` })}>Read the whole range</a>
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

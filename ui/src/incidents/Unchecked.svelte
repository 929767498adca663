<!-- Says when the detector did not run, so that an empty list does not pass for a quiet night. -->
<script lang="ts">
  import { dateTime } from "../shared/format";
  import { preferences } from "../shared/state/preferences.svelte";
  import { view } from "../shared/state/view.svelte";
  import type { Range } from "./incidents";

  let { periods }: { periods: Range[] } = $props();
  const last = $derived(periods.at(-1));
</script>

{#if last}
  <p class="quiet">
    The detector did not run from {dateTime(last.from, preferences.zone)} to {dateTime(
      last.to,
      preferences.zone,
    )}{#if periods.length > 1}, and in {periods.length - 1} earlier periods{/if}.
    <a href={view.link("/services")}>Services</a> diagnoses the end of any time range from its stored rows.
  </p>
{/if}

<style>
  p {
    margin-top: 10px;
    font-size: 13px;
  }
  a {
    text-decoration: underline;
  }
</style>

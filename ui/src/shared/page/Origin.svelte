<!-- The way back to the span whose logs, metrics or profile are shown. -->
<script lang="ts">
  import { pastTime } from "../format";
  import { preferences } from "../state/preferences.svelte";
  import { around } from "../state/url";
  import { view } from "../state/view.svelte";

  const origin = $derived(view.get("origin"));
  const moment = $derived(Number(view.get("moment")) / 1e6);
</script>

{#if origin && moment > 0 && moment < 1e11}
  <p>
    <a
      href={view.link(`/trace/${encodeURIComponent(origin)}`, { span: origin, ...around(moment * 1e6, 300) })}
    >
      ← Back to the span
    </a>
    <span class="quiet">at {pastTime(moment, preferences.zone)}, the dashed line in charts</span>
  </p>
{/if}

<style>
  p {
    display: flex;
    flex-wrap: wrap;
    gap: 0 8px;
    margin: -4px 0 6px;
    font-size: 13px;
  }
</style>

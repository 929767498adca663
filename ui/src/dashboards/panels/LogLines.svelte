<!-- A panel's log lines, the latest first. Each opens to its labels. -->
<script lang="ts">
  import { dateTime } from "../../shared/format";
  import { preferences } from "../../shared/state/preferences.svelte";
  import { selectorOf, type LogLine } from "../data/queries";

  let { lines }: { lines: LogLine[] } = $props();

  function tone({ level, detected_level = level }: LogLine["labels"]) {
    return /^(err|fatal|crit)/i.test(detected_level ?? "")
      ? "bad"
      : /^warn/i.test(detected_level ?? "") && "warn";
  }
</script>

<div class="code">
  {#each lines as { time, text, labels }, at (at)}
    <details>
      <summary>
        <span class="quiet">{dateTime(time, preferences.zone).slice(5)}</span>
        <span class={[tone(labels)]}>{text}</span>
      </summary>
      <p class="quiet">{selectorOf(labels)}</p>
    </details>
  {/each}
</div>

<style>
  div {
    padding: 0 14px 8px;
    overflow-wrap: anywhere;
  }
  summary {
    display: block;
    overflow: hidden;
    line-height: 24px;
    text-overflow: ellipsis;
    white-space: nowrap;
    cursor: pointer;
  }
  [open] summary {
    white-space: pre-wrap;
  }
</style>

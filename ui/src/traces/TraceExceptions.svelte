<!-- The exceptions of a trace, each with the span that threw it. The first shows its stack trace. -->
<script lang="ts">
  import { requestTitle } from "../explorer/signals";
  import StackTrace from "../shared/controls/StackTrace.svelte";
  import Panel from "../shared/page/Panel.svelte";
  import { view } from "../shared/state/view.svelte";
  import type { thrown } from "./trace";

  let { exceptions }: { exceptions: ReturnType<typeof thrown> } = $props();

  /** The spans below must stay in sight. */
  const SHOWN_MAX = 5;
</script>

<Panel title="Exceptions">
  {#each exceptions.slice(0, SHOWN_MAX) as { span, title, stack }, at (at)}
    <div>
      <details open={at === 0}>
        <summary class="bad">{title.split("\n")[0]}</summary>
        <StackTrace stack={stack || title} />
      </details>
      <a href={view.linkHere({ span: span.id })}>in {span.service} {requestTitle(span)}</a>
    </div>
  {/each}
  {#if exceptions.length > SHOWN_MAX}
    <div class="quiet">and {exceptions.length - SHOWN_MAX} more, on the spans that are marked below</div>
  {/if}
</Panel>

<style>
  div {
    padding: 0 14px 10px;
    font-size: 13px;
    overflow-wrap: anywhere;
  }
  summary {
    font-weight: 600;
    cursor: pointer;
  }
  details {
    overflow: auto;
    max-height: 260px;
  }
</style>

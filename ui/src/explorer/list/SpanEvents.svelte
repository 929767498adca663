<!-- The events of a span. An exception shows as its type, its message and its stack trace. -->
<script lang="ts">
  import StackTrace from "../../shared/controls/StackTrace.svelte";
  import { exceptionOf, type SpanEvent } from "./events";

  let { events }: { events: SpanEvent[] } = $props();
</script>

{#each events as event, at (at)}
  {const exception = $derived(exceptionOf(event))}
  {const lines = $derived(
    Object.entries(exception?.others ?? event.attributes ?? {}).map((pair) => pair.join(": ")),
  )}
  <div>
    <h3 class={{ bad: exception }}>{exception?.title ?? `Event: ${event.name}`}</h3>
    {#if exception?.stack}<StackTrace stack={exception.stack} />{/if}
    {#if lines.length}<p>{lines.join("\n")}</p>{/if}
  </div>
{/each}

<style>
  div {
    min-width: 0;
    margin-top: 8px;
    overflow-wrap: anywhere;
  }
  h3,
  p {
    white-space: pre-wrap;
    font-size: 13px;
  }
</style>

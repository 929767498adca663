<!-- Links from a span to the logs, metrics and profile of its process, around the span's time. -->
<script module lang="ts">
  /** Seconds before and after the span. Metrics have a sample every 30 seconds, and profiles every five. */
  export const MARGINS = { logs: 2, metrics: 300, profile: 10 };
</script>

<script lang="ts">
  import type { Resource } from "../shared/api/resource.svelte";
  import { text } from "../shared/api/rows";
  import type { ResponseOf } from "../shared/api/types";
  import { term } from "../shared/filter/filter";
  import { around } from "../shared/state/url";
  import { hostLink, view } from "../shared/state/view.svelte";
  import { traceIdOf, type Span } from "./trace";

  let { span, found }: { span: Span; found: Resource<ResponseOf<"explore_observation">> } = $props();

  /** An application's client span is the client's work; any other span is the server's. */
  const side = $derived(text(span.hops.at(-1)!.row, "tap_side") === "c-app" ? 0 : 1);
  const tag = (name: string) => found.data?.tags[`${name}_${side}`] ?? "";
  const context = (seconds: number) => ({
    ...around(span.start, seconds, span.end),
    origin: span.id,
    moment: `${span.start}`,
  });

  /** The service's lines in this trace, or else whatever the instance logged at the time. */
  const logs = $derived.by(() => {
    if (found.data?.has_own_logs) return `${term("service", span.service)} ${term("trace", traceIdOf(span))}`;
    const place = ["pod", "host"].find(tag);
    return [term("service", span.service), place && term(place, tag(place))].filter(Boolean).join(" ");
  });
  const owner = $derived({ process: tag("process"), pod: tag("pod"), container: tag("container") });
  const profile = $derived(`/profiles/${encodeURIComponent(owner.process || span.service)}`);
</script>

<nav aria-label="At the time of this span">
  <a class="button" href={view.link("/logs", { filter: logs, ...context(MARGINS.logs) })}>Logs</a>
  {#if tag("host")}
    <a class="button" href={hostLink(tag("host"), { ...owner, ...context(MARGINS.metrics) })}>Metrics</a>
  {:else}
    <span class="button quiet" title={found.isLoading ? undefined : "The span's host is not known"}>
      Metrics
    </span>
  {/if}
  <a class="button" href={view.link(profile, { host: tag("host"), ...context(MARGINS.profile) })}>Profile</a>
</nav>

<style>
  nav {
    display: flex;
    gap: 8px;
  }
  span.button {
    color: var(--quiet);
    cursor: default;
  }
  .button {
    flex: 1;
    justify-content: center;
    height: 30px;
    color: var(--accent);
  }
</style>

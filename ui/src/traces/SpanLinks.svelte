<!-- Links from a span to the logs, metrics and profile of its process, around the span's time. -->
<script lang="ts">
  import { query } from "../shared/api/client";
  import { createResource } from "../shared/api/resource.svelte";
  import { number, text } from "../shared/api/rows";
  import { term } from "../shared/filter/filter";
  import { whereIn } from "../shared/filter/statement";
  import { around } from "../shared/state/url";
  import { hostLink, view } from "../shared/state/view.svelte";
  import { rowStatement, serverObservation, type Span } from "./trace";

  let { span }: { span: Span } = $props();

  /** Seconds before and after the span. Metrics have a sample every 30 seconds, and profiles every five. */
  const MARGINS = { logs: 2, metrics: 300, profile: 10 };

  /** An application's client span is the client's work; any other span is the server's. */
  const side = $derived(text(span.hops.at(-1)!.row, "tap_side") === "c-app" ? 0 : 1);
  const columns = $derived(["host", "process", "pod", "container"].map((name) => `${name}_${side}`));
  const tags = createResource(
    (signal) => query(rowStatement(serverObservation(span) ?? span.hops[0]!, columns), signal),
    { live: false },
  );
  const tag = (name: string) => text(tags.data?.rows[0], `${name}_${side}`);
  const context = (seconds: number) => ({
    ...around(span.start, seconds, span.end),
    origin: span.id,
    moment: `${span.start}`,
  });

  const traceId = $derived(span.hops.map(({ row }) => text(row, "trace_id")).find(Boolean));
  const traced = createResource(
    async (signal) => {
      if (!traceId) return 0;
      const time = { from: span.start / 1e6 - MARGINS.logs, to: span.end / 1e6 + MARGINS.logs };
      const sql = `SELECT Count(row) AS found FROM logs ${whereIn("logs", time, term("trace", traceId))}`;
      return number((await query(sql, signal)).rows[0], "found");
    },
    { live: false },
  );
  /** The trace's own lines if there are any, otherwise whatever the instance logged at the time. */
  const logs = $derived.by(() => {
    if (traceId && traced.data) return term("trace", traceId);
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
    <span class="button quiet" title={tags.isLoading ? undefined : "The span's host is not known"}>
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

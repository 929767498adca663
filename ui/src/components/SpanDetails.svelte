<!-- Details of one span, including how it was linked to its parent. -->
<script lang="ts">
  import { bytes, dateTime, duration, offset } from "../format";
  import { query, type Row } from "../api/client";
  import { createResource } from "../api/resource.svelte";
  import { term } from "../api/filter";
  import { requestTitle } from "../api/requests";
  import { known, text } from "../api/services";
  import { attributes, EXTRAS, extrasStatement, REASONS, serverObservation, type Span } from "../api/trace";
  import { preferences } from "../state/preferences.svelte";
  import { serviceLink, view } from "../state/view.svelte";
  import Copy from "./Copy.svelte";

  interface Props {
    span: Span;
    /** Start of the trace, in Unix microseconds. */
    start: number;
    /** Self time on the critical path, in microseconds. */
    own: number;
  }
  let { span, start, own }: Props = $props();

  const first = $derived(span.hops[0]!.row);
  const best = $derived(serverObservation(span)?.row ?? span.hops.at(-1)!.row);
  const reason = $derived(REASONS[span.reason]);
  // Additional tags are fetched on demand.
  const more = createResource(
    (signal) => query(extrasStatement(serverObservation(span) ?? span.hops[0]!), signal),
    {
      live: false,
    },
  );
  const extra = $derived(more.data?.rows[0]);

  const networkTime = $derived.by(() => {
    const server = serverObservation(span);
    return server && span.hops.length > 1 ? span.end - span.start - (server.end - server.start) : undefined;
  });

  const times = $derived([
    ["Start", offset(span.start - start)],
    ["Duration", duration(span.end - span.start)],
    ["Self time", duration(own)],
    ...(networkTime && networkTime > 0 ? [["Network", duration(networkTime)]] : []),
  ]);

  type Fields = [name: string, value: string][];
  const filled = (fields: Fields) => fields.filter(([, value]) => value && value !== "0" && value !== "–");

  /** Fields for the client or server side of the connection. */
  function end(side: 0 | 1, port: string): Fields {
    const ip = text(first, `ip_${side}`);
    const pid = text(side ? best : first, `pid_${side}`);
    const tags: Fields = EXTRAS.map(([tag, name]) => [name, text(extra, `${tag}_${side}`)]);
    return filled([
      ["Instance", text(first, `auto_instance_${side}`)],
      // An application's span may have no address.
      ["Address", ip === "::" ? "" : ip.includes(":") ? `[${ip}]:${port}` : `${ip}:${port}`],
      ["PID", pid],
      ...tags,
    ]);
  }

  const request = $derived(
    filled([
      ["Protocol", `${span.protocol} ${text(extra, "version")}`.trim()],
      ["Host or database", text(best, "request_domain")],
      ["Endpoint", span.endpoint],
      ["User agent", text(extra, "user_agent")],
      ["Request size", bytes(known(extra, "request_length"))],
      ["Status", `${span.code || ""} ${span.status}`.trim()],
      ["Error", text(best, "response_exception")],
      ["Result", text(extra, "response_result")],
      ["Response size", bytes(known(extra, "response_length"))],
      ["Trace ID", text(best, "trace_id")],
      ["Span ID", text(best, "span_id")],
      ["Parent span ID", text(best, "parent_span_id")],
      ["X-Request-ID", text(best, "x_request_id_0") || text(best, "x_request_id_1")],
      ["Time", dateTime(span.start / 1e6, preferences.zone)],
    ]),
  );

  const alike = $derived(
    [term("server", text(best, "auto_service_1")), span.endpoint && term("endpoint", span.endpoint)]
      .filter(Boolean)
      .join(" "),
  );
  const facts = $derived(attributes(span));
  const rows = (): Row[] => span.hops.map(({ row }) => row);
</script>

{#snippet list(fields: Fields)}
  <dl>
    {#each fields as [name, value] (name)}
      <dt>{name}</dt>
      <dd>{value}</dd>
    {/each}
  </dl>
{/snippet}

<div class="details">
  <p class="what">{requestTitle(span) || span.protocol}</p>
  <dl class="times">
    {#each times as [name, value] (name)}
      <div>
        <dt>{name}</dt>
        <dd>{value}</dd>
      </div>
    {/each}
  </dl>
  <p class="links">
    <a href={view.link("/requests", { filter: alike })}>Similar requests</a>
    <a href={view.link(`/profiles/${encodeURIComponent(text(best, "auto_service_1"))}`)}>Profile</a>
    {#if span.children.length}
      <a href={view.linkHere({ below: span.id })}>Focus on subtree</a>
    {/if}
  </p>
  {#if reason}
    <p class={["reason", { guess: reason.isHeuristic }]}>
      {#if reason.isHeuristic}<b>Heuristic link.</b>{/if}
      {reason.why}
    </p>
  {/if}
  <h3>Request</h3>
  {@render list(request)}
  {#if facts.length}
    <h3>Attributes</h3>
    {@render list(facts)}
  {/if}
  <h3>Client: <a href={serviceLink(text(first, "auto_service_0"))}>{text(first, "auto_service_0")}</a></h3>
  {@render list(end(0, text(first, "client_port")))}
  <h3>Server: <a href={serviceLink(text(best, "auto_service_1"))}>{text(best, "auto_service_1")}</a></h3>
  {@render list(end(1, text(first, "server_port")))}
  <h3>Observation points</h3>
  <dl>
    {#each span.hops as { place, row, start: begin, end } (text(row, "_id"))}
      <dt>{place}</dt>
      <dd>{duration(end - begin)} <span class="quiet">from {offset(begin - start)}</span></dd>
    {/each}
  </dl>
  <p>
    <Copy
      forms={[
        { name: "JSON", text: () => JSON.stringify(rows(), null, 2) },
        { name: "ID", text: () => span.id },
      ]}
    />
  </p>
</div>

<style>
  .details {
    display: grid;
    gap: 10px;
    padding: 2px 14px 14px;
  }
  .what {
    overflow: auto;
    max-height: 140px;
    font-weight: 600;
    overflow-wrap: anywhere;
    white-space: pre-wrap;
  }
  .links {
    display: flex;
    flex-wrap: wrap;
    gap: 2px 14px;
  }
  .reason {
    padding: 8px 11px;
    border-radius: 6px;
    background: var(--raised);
    font-size: 13px;
  }
  .guess {
    background: var(--warn-ground);
  }
  h3 {
    margin-top: 4px;
    font-size: 13px;
  }
  /* Color alone does not distinguish a link from adjacent text. */
  h3 a {
    text-decoration: underline;
  }
  dl {
    display: grid;
    grid-template-columns: 118px minmax(0, 1fr);
    gap: 3px 10px;
    margin: 0;
    font-size: 13px;
  }
  dt {
    color: var(--quiet);
  }
  dd {
    margin: 0;
    overflow-wrap: anywhere;
  }
  .times {
    display: flex;
    flex-wrap: wrap;
    gap: 4px 22px;
  }
  .times dd {
    font-size: 16px;
    font-weight: 550;
  }
</style>

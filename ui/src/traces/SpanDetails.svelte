<!-- Details of one span, including how it was linked to its parent. -->
<script lang="ts">
  import SpanEvents from "../explorer/list/SpanEvents.svelte";
  import { requestTitle } from "../explorer/signals";
  import { explore } from "../shared/api/page";
  import { createResource } from "../shared/api/resource.svelte";
  import { known, number, text, type Row } from "../shared/api/rows";
  import Copy from "../shared/controls/Copy.svelte";
  import { term } from "../shared/filter/filter";
  import Value from "../shared/filter/Value.svelte";
  import { bytes, dateTime, duration, offset } from "../shared/format";
  import { clock } from "../shared/state/clock.svelte";
  import { preferences } from "../shared/state/preferences.svelte";
  import { around } from "../shared/state/url";
  import { serviceLink, view } from "../shared/state/view.svelte";
  import { selfTime } from "./criticalPath";
  import SpanLinks, { MARGINS } from "./SpanLinks.svelte";
  import {
    attributes,
    events,
    EXTRAS,
    REASONS,
    serverObservation,
    serverTime,
    traceIdOf,
    type Span,
  } from "./trace";

  interface Props {
    span: Span;
    /** Start of the trace, in Unix microseconds. */
    start: number;
  }
  let { span, start }: Props = $props();

  const first = $derived(span.hops[0]!.row);
  const best = $derived(serverObservation(span)?.row ?? span.hops.at(-1)!.row);
  const reason = $derived(REASONS[span.reason]);
  // Additional tags are fetched on demand.
  const more = createResource(
    (signal) => {
      const { row } = serverObservation(span) ?? span.hops[0]!;
      const request = {
        id: text(row, "_id"),
        end_time: number(row, "end_time"),
        trace_id: traceIdOf(span),
        service: span.service,
        logs_from: Math.floor(span.start / 1e6 - MARGINS.logs),
        logs_to: Math.ceil(span.end / 1e6 + MARGINS.logs),
      };
      return explore("observation", request, signal);
    },
    { live: false },
  );
  const extra = $derived(
    Object.fromEntries(Object.entries(more.data?.tags ?? {}).filter(([, value]) => value)),
  );

  const server = $derived(serverTime(span));
  const transit = $derived(span.end - span.start - (server.to - server.from));

  const times = $derived([
    ["Start", offset(span.start - start)],
    ["Duration", duration(span.end - span.start)],
    ["Self time", duration(selfTime(span))],
    ...(transit > 0 ? [["Network and client", duration(transit)]] : []),
  ]);

  type Fields = [name: string, value: string, tag?: string][];
  const filled = (fields: Fields) => fields.filter(([, value]) => value && value !== "0" && value !== "–");

  /** Fields for the client or server side of the connection. */
  function end(side: 0 | 1, port: string): Fields {
    const ip = text(first, `ip_${side}`);
    const pid = text(side ? best : first, `pid_${side}`);
    const tags: Fields = EXTRAS.map(([tag, name]) => [name, text(extra, `${tag}_${side}`), `${tag}_${side}`]);
    return filled([
      // An application's span may have no address.
      ["Address", ip === "::" ? "" : ip.includes(":") ? `[${ip}]:${port}` : `${ip}:${port}`],
      ["PID", pid, `pid_${side}`],
      ...tags,
    ]);
  }

  const request = $derived(
    filled([
      ["Protocol", `${span.protocol} ${text(extra, "version")}`.trim()],
      ["Domain", text(best, "request_domain"), "domain"],
      ["Endpoint", span.endpoint, "endpoint"],
      ["User agent", text(extra, "user_agent"), "user_agent"],
      ["Request size", bytes(known(extra, "request_length"))],
      ["Status", `${span.code || ""} ${span.status}`.trim()],
      ["Error", text(best, "response_exception"), "exception"],
      ["Result", text(extra, "response_result")],
      ["Response size", bytes(known(extra, "response_length"))],
      ["Trace ID", text(best, "trace_id"), "trace"],
      ["Span ID", text(best, "span_id")],
      ["Parent span ID", text(best, "parent_span_id")],
      ["X-Request-ID", text(best, "x_request_id_0") || text(best, "x_request_id_1")],
      ["Time", dateTime(span.start / 1e6, preferences.zone)],
    ]),
  );

  const sent = $derived(attributes(span));
  /** Of an application's spans, only those of servers are sure to be requests. */
  const isRequest = $derived(
    span.hops.some(({ kind, row }) => kind !== "application" || text(row, "tap_side") === "s-app"),
  );
  const page = $derived(isRequest ? "/requests" : "/spans");
  /** A trace may have been opened by its ID, from a page with any time range. */
  const parameters = $derived.by(() => {
    const { from, to } = clock.range(view.time);
    return from <= span.end / 1e6 && span.end / 1e6 < to ? {} : around(span.start, MARGINS.metrics, span.end);
  });
  const alike = $derived(
    isRequest
      ? [term("server", text(best, "auto_service_1")), span.endpoint && term("endpoint", span.endpoint)]
      : [term("service", span.service), term("span_name", new Map(sent).get("span.name") ?? "")],
  );
  function tagOf(key: string, value: string) {
    if (key === "otel.scope.name" && !isRequest) return "scope_name";
    return /^[\w./-]+$/.test(key) && key !== "span.links" && value.length <= 200
      ? `attribute.${key}`
      : undefined;
  }
  const facts = $derived<Fields>(sent.map(([key, value]) => [key, value, tagOf(key, value)]));
  const rows = (): Row[] => span.hops.map(({ row }) => row);
</script>

{#snippet list(fields: Fields)}
  <dl>
    {#each fields as [name, value, tag] (name)}
      <dt>
        {#each name.split(/(?<=\.)/) as part, at (at)}{part}<wbr />{/each}
      </dt>
      <dd>
        {#if tag}<Value {tag} {value} {page} {parameters} />{:else}{value}{/if}
      </dd>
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
  <SpanLinks {span} found={more} />
  <p class="links">
    <a href={view.link(page, { ...parameters, filter: alike.join(" ").trim() })}>
      Similar {isRequest ? "requests" : "spans"}
    </a>
    {#if more.data?.has_logs}
      <a
        href={view.link("/logs", {
          filter: term("trace", traceIdOf(span)),
          ...around(start, MARGINS.metrics, span.end),
        })}
      >
        Log lines of the trace
      </a>
    {/if}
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
  <SpanEvents events={events(span)} />
  <h3>Request</h3>
  {@render list(request)}
  {#if facts.length}
    <h3>Attributes</h3>
    {@render list(facts)}
  {/if}
  {@render party("Client", text(first, "auto_service_0"))}
  {@render list(end(0, text(first, "client_port")))}
  {@render party("Server", text(best, "auto_service_1"))}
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

{#snippet party(role: string, service: string)}
  <h3>
    {role}: {#if service}<a href={serviceLink(service)}>{service}</a>{:else}unknown{/if}
  </h3>
{/snippet}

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
    grid-template-columns: 128px minmax(0, 1fr);
    gap: 3px 10px;
    margin: 0;
    font-size: 13px;
  }
  dt {
    color: var(--quiet);
    overflow-wrap: anywhere;
  }
  dd {
    margin: 0;
    overflow-wrap: anywhere;
  }
  .times {
    display: flex;
    flex-wrap: wrap;
    gap: 4px 18px;
  }
  .times dd {
    font-size: 16px;
    font-weight: 550;
  }
</style>

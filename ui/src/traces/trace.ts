/** Trace queries, and the merging of each request's observations into a span. */

import { exceptionOf, type SpanEvent } from "../explorer/list/events";
import { number, text, type Row } from "../shared/api/rows";
import type { ResponseOf } from "../shared/api/types";

/** Signal source: application instrumentation, the kernel (eBPF), or a network interface. */
export type Kind = "application" | "system" | "network";

/** One observation of a request, as returned by the API. */
export interface Observation {
  row: Row;
  kind: Kind;
  /** Display name of the observation point. */
  place: string;
  /** Unix microseconds, on the clock of the trace's first agent. */
  start: number;
  end: number;
}

/** A request with all of its observations, or a single observation. */
export interface Span {
  /** Row ID of the first observation. */
  id: string;
  /** Ordered from client to server. */
  hops: Observation[];
  parent?: Span;
  children: Span[];
  level: number;
  /** How the span was linked to its parent; a key of REASONS. */
  reason: string;
  /** The service that the span is attributed to. */
  service: string;
  start: number;
  end: number;
  protocol: string;
  type: string;
  resource: string;
  endpoint: string;
  status: string;
  code: number;
}

export interface Trace {
  hops: Observation[];
  /** Whether the trace hit the node's limits and may be incomplete. */
  isTruncated: boolean;
}

/** Trace endpoint and its response. */
export const PATH = "/v1/stats/querier/L7FlowTracing";
export type QueryResult = ResponseOf<"trace">;

/** Looks up a trace by its ID or by the ID of any of its rows. A row ID includes its own timestamp. */
export const traceRequest = (id: string, { from, to }: { from: number; to: number }) => ({
  _id: id,
  time_start: Math.floor(from),
  time_end: Math.ceil(to),
});

export const trace = ({ DATA }: QueryResult): Trace => ({
  hops: DATA.tracing.map((span) => hop(span as Row)),
  isTruncated: DATA.truncated,
});

const OBSERVATION_POINTS: Record<string, string> = {
  "c-p": "client process",
  "s-p": "server process",
  c: "client NIC",
  s: "server NIC",
  local: "host-local network",
  rest: "intermediate network",
  "c-app": "application, as a client",
  "s-app": "application, as a server",
  app: "application",
};

const KINDS: Record<number, Kind> = { 0: "network", 3: "system", 4: "application" };

export function hop(row: Row): Observation {
  const kind = KINDS[number(row, "signal_source")] ?? "system";
  const place = OBSERVATION_POINTS[text(row, "tap_side")] ?? text(row, "tap_side");
  const tunnel = number(row, "tunnel_type") ? ` (tunnel ${number(row, "tunnel_id")})` : "";
  return {
    row,
    kind,
    place: place + tunnel,
    start: number(row, "start_time_us"),
    end: number(row, "end_time_us"),
  };
}

const STATUSES = ["normal", "", "timeout", "server error", "client error", "unknown"];

/** Builds the span trees in list order. With `isEach`, every observation becomes a separate span. */
export function spans(hops: Observation[], isEach: boolean): Span[] {
  const found: Span[] = [];
  const spanOf: Span[] = [];
  for (const [at, hop] of hops.entries()) {
    const parent = spanOf[number(hop.row, "parent_id")];
    const reason = text(hop.row, "reason");
    if (parent && reason === "tcp_seq" && !isEach) {
      parent.hops.push(hop);
      spanOf[at] = parent;
      continue;
    }
    const span = (spanOf[at] = single(hop, parent, reason));
    parent?.children.push(span);
    found.push(span);
  }
  if (!isEach) found.forEach(complete);
  return found;
}

function single(hop: Observation, parent: Span | undefined, reason: string): Span {
  const { row } = hop;
  return {
    id: text(row, "_id"),
    hops: [hop],
    parent,
    children: [],
    level: parent ? parent.level + 1 : 0,
    reason,
    service: text(row, "service_uname"),
    start: hop.start,
    end: hop.end,
    // An application's internal spans have no protocol.
    protocol: text(row, "l7_protocol").replace("N/A", ""),
    type: text(row, "request_type"),
    resource: text(row, "request_resource") || text(row, "endpoint"),
    endpoint: text(row, "endpoint"),
    status: STATUSES[number(row, "response_status")] ?? "",
    code: number(row, "response_code"),
  };
}

/** Attributes a merged span to the server, even if it was only observed elsewhere. */
function complete(span: Span) {
  const { row, kind } = span.hops.at(-1)!;
  // An application's span belongs to the service that reported it, even if that is the client.
  if (kind === "application") return;
  const names = ["auto_service_1", "auto_instance_1", "ip_1"].map((name) => text(row, name));
  span.service = names.find(Boolean) ?? span.service;
  span.end = Math.max(...span.hops.map(({ end }) => end));
}

/** Minimum number of similar spans to collapse into one row. */
const SIMILAR_MIN = 5;

/**
 * Finds runs of consecutive siblings with the same operation and status, such as N+1 queries. Maps the first
 * span of each run to the rest.
 */
export function similarRuns(spans: Span[]): Map<Span, Span[]> {
  const runs = new Map<Span, Span[]>();
  const kind = (span: Span | undefined) =>
    span && [span.service, span.protocol, span.type, span.endpoint || span.resource, span.status].join("\n");
  for (const { children } of spans) {
    for (let at = 0, next = 0; at < children.length; at = next) {
      while (kind(children[next]) === kind(children[at])) next += 1;
      if (next - at >= SIMILAR_MIN) runs.set(children[at]!, children.slice(at + 1, next));
    }
  }
  return runs;
}

/** The server process's observation; undefined if only the client or the network saw the request. */
export function serverObservation({ hops }: Span): Observation | undefined {
  return hops.find(({ row }) => text(row, "tap_side") === "s-p");
}

/**
 * When the request was at its server: from its arrival, which includes time in the socket's queue, until the
 * response left. The rest of the span was spent in the network or the client. If only the client observed the
 * request, that cannot be told apart, and the whole span counts.
 */
export function serverTime(span: Span): { from: number; to: number } {
  const hops = span.hops.filter(({ row }) => ["local", "s", "s-p"].includes(text(row, "tap_side")));
  const [outer, inner] = [hops[0], hops.at(-1)];
  return { from: Math.min(outer?.start ?? span.start, inner?.start ?? Infinity), to: inner?.end ?? span.end };
}

export const isFailed = ({ status }: Span) => status === "server error" || status === "timeout";

/** The attribute in which the node passes a span's events. */
const EVENTS = "span.events";

const attributesOf = ({ row }: Observation) =>
  JSON.parse(text(row, "attribute") || "{}") as Record<string, string>;

/** Attributes merged from all observations, named by OpenTelemetry conventions. */
export function attributes({ hops }: Span): [key: string, value: string][] {
  const all = Object.assign({}, ...hops.map(attributesOf)) as Record<string, string>;
  return Object.entries(all)
    .filter(([key]) => key !== EVENTS)
    .sort();
}

export function events({ hops }: Span): SpanEvent[] {
  return hops.flatMap((hop) => {
    try {
      const all = JSON.parse(attributesOf(hop)[EVENTS] ?? "[]") as SpanEvent[];
      return all.filter(({ name, attributes }) => typeof name === "string" && attributes !== null);
    } catch {
      // A span without events may have an attribute of this name.
      return [];
    }
  });
}

/** The exceptions of a trace, each on the span that threw it. Its ancestors may record it again. */
export function thrown(spans: Span[]): { span: Span; title: string; stack: string }[] {
  // A span's last exception comes first, because that is the one that ended it.
  const recorded = spans.flatMap((span) =>
    events(span)
      .toReversed()
      .flatMap((event) => exceptionOf(event) ?? [])
      .map((one) => ({ ...one, span })),
  );
  const passed = new Map<Span, Set<string>>();
  for (const { span, title } of recorded) {
    for (let above = span.parent; above && !passed.get(above)?.has(title); above = above.parent) {
      passed.set(above, (passed.get(above) ?? new Set<string>()).add(title));
    }
  }
  return recorded.filter(({ span, title }) => !passed.get(span)?.has(title));
}

/** Explanations of how a span was linked to its parent, and whether the link is heuristic. */
export const REASONS: Record<string, { why: string; isHeuristic?: boolean }> = {
  tcp_seq: { why: "The same request, observed closer to the server: the TCP sequence numbers match." },
  syscall: { why: "System calls show that the process sent this request while handling the parent." },
  event_loop: {
    why:
      "The parent is inferred from the order of events in an event loop or a worker pool. " +
      "This span may belong to another concurrent request.",
    isHeuristic: true,
  },
  parent_span_id: { why: "Linked by the parent span ID in its trace headers." },
  span_id: { why: "Has the same span ID as its parent." },
  connection: { why: "The application began this span during the parent request, on the same connection." },
  x_request_id: { why: "Has the same X-Request-ID as its parent, set by a proxy." },
  trace_id: {
    why: "Has the same trace ID as its parent and falls within the parent's time range.",
    isHeuristic: true,
  },
};

/** Additional tags, fetched when a span is selected. */
export const EXTRAS = [
  ["host", "Host"],
  ["process", "Process"],
  ["unit", "Unit"],
  ["container", "Container"],
  ["pod", "Pod"],
  ["pod_ns", "Namespace"],
  ["region", "Region"],
] as const;

export const traceIdOf = ({ hops }: Span) => hops.map(({ row }) => text(row, "trace_id")).find(Boolean) ?? "";

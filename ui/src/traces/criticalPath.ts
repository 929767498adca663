/** Critical path of a trace: at each moment, the one span that the response was waiting for. */

import { requestTitle } from "../explorer/signals";
import { ERROR_STATUSES } from "../shared/filter/filter";
import { serverTime, type Span } from "./trace";

/** The name under which time outside of servers is listed. */
export const TRANSIT = "network and client";

/** The name under which time without any span is listed, such as a message's in its queue. */
export const IDLE = "between spans";

export interface PathSegment {
  span: Span;
  from: number;
  to: number;
  /** Whether the request or its response was in the network or the client, rather than at the server. */
  isTransit?: boolean;
}

/**
 * Walks backward from the end of a span: it waited for the child that ended last, before that for the child
 * that ended last before that one started, and so on. The remainder is self time.
 */
export function criticalPath(root: Span, start = root.start): PathSegment[] {
  const segments: PathSegment[] = [];
  const waiting: PathSegment[] = [{ span: root, from: start, to: root.end }];
  for (let next = waiting.pop(); next; next = waiting.pop()) {
    const { span, from, to } = next;
    let until = to;
    const add = (since: number) => segments.push(...ownSegments(span, since, until));
    for (const child of span.children.toSorted((a, b) => b.end - a.end)) {
      // Clock skew can make a child appear to start before its parent or end after it.
      const [begin, end] = [Math.max(child.start, from), Math.min(child.end, until)];
      if (begin >= end) continue;
      add(end);
      waiting.push({ span: child, from: begin, to: end });
      until = begin;
    }
    add(from);
  }
  return segments;
}

/**
 * The path through a whole trace: that of its first span, and after its end those of the spans that outlast
 * it, such as consumers of its messages. No moment counts twice.
 */
export function tracePath(spans: Span[]): PathSegment[] {
  let until = -Infinity;
  return spans
    .toSorted((a, b) => a.start - b.start || a.level - b.level)
    .flatMap((span) => {
      if (span.end <= until) return [];
      const start = Math.max(span.start, until);
      until = span.end;
      return criticalPath(span, start);
    });
}

/** The time at a span's server during which none of its children was running. */
export function selfTime(span: Span): number {
  const { from, to } = serverTime(span);
  let [own, until] = [0, from];
  for (const { start, end } of span.children.toSorted((a, b) => a.start - b.start)) {
    own += Math.max(Math.min(start, to) - until, 0);
    until = Math.max(until, start, end);
  }
  return own + Math.max(to - until, 0);
}

/** Splits an interval in which a span waited for no child. */
function ownSegments(span: Span, from: number, to: number): PathSegment[] {
  const server = serverTime(span);
  return [
    { span, from: Math.max(from, server.to), to, isTransit: true },
    { span, from: Math.max(from, server.from), to: Math.min(to, server.to) },
    { span, from, to: Math.min(to, server.from), isTransit: true },
  ].filter(({ from, to }) => from < to);
}

export const total = (segments: PathSegment[]) => segments.reduce((sum, { from, to }) => sum + to - from, 0);

export interface Operation {
  service: string;
  /** Endpoint, or the resource if there is none. */
  name: string;
  protocol: string;
  /** Number of requests. */
  count: number;
  errors: number;
  /** Microseconds on the critical path: at the server, and in the network or the client. */
  spent: number;
  transit: number;
}

/** Aggregates spans by operation, sorted by time on the critical path. */
export function operations(spans: Span[], segments: PathSegment[]): Operation[] {
  const segmentsOf = Map.groupBy(segments, ({ span }) => span);
  const found = new Map<string, Operation>();
  for (const span of spans) {
    const { service, protocol, type, endpoint, resource, status } = span;
    const name = requestTitle({ type, resource: endpoint || resource });
    const key = JSON.stringify([service, protocol, name]);
    const part = found.get(key) ?? { service, name, protocol, count: 0, errors: 0, spent: 0, transit: 0 };
    found.set(key, part);
    part.count += 1;
    part.errors += Number(ERROR_STATUSES.includes(status));
    for (const { from, to, isTransit } of segmentsOf.get(span) ?? []) {
      part[isTransit ? "transit" : "spent"] += to - from;
    }
  }
  return [...found.values()].toSorted((a, b) => b.spent - a.spent || b.count - a.count);
}

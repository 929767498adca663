/** Critical path of a trace: at each moment, the one span that the response was waiting for. */

import type { Span } from "./trace";

export interface PathSegment {
  span: Span;
  from: number;
  to: number;
}

/**
 * Walks backward from the end of a span: it waited for the child that ended last, before that for the child
 * that ended last before that one started, and so on. The remainder is self time.
 */
export function criticalPath(root: Span): PathSegment[] {
  const segments: PathSegment[] = [];
  const waiting: PathSegment[] = [{ span: root, from: root.start, to: root.end }];
  for (let next = waiting.pop(); next; next = waiting.pop()) {
    const { span, from, to } = next;
    let until = to;
    const add = (since: number) => since < until && segments.push({ span, from: since, to: until });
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

export interface Operation {
  service: string;
  /** Endpoint, or the resource if there is none. */
  name: string;
  protocol: string;
  /** Number of requests. */
  count: number;
  errors: number;
  /** Microseconds on the critical path. */
  spent: number;
}

/** Aggregates spans by operation, sorted by time on the critical path. */
export function operations(spans: Span[], segments: PathSegment[]): Operation[] {
  const spent = new Map<Span, number>();
  for (const { span, from, to } of segments) spent.set(span, (spent.get(span) ?? 0) + to - from);
  const found = new Map<string, Operation>();
  for (const span of spans) {
    const { service, protocol, type, endpoint, resource, status } = span;
    const name = type === endpoint ? type : `${type} ${endpoint || resource}`.trim();
    const key = JSON.stringify([service, protocol, name]);
    const part = found.get(key) ?? { service, name, protocol, count: 0, errors: 0, spent: 0 };
    found.set(key, part);
    part.count += 1;
    part.errors += Number(["timeout", "server error", "client error"].includes(status));
    part.spent += spent.get(span) ?? 0;
  }
  return [...found.values()].toSorted((a, b) => b.spent - a.spent || b.count - a.count);
}

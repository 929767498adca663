/** Converts traces and profiles to the data frames of Grafana's trace view and flame graph. */

import { createDataFrame, type DataFrame, FieldType } from "@grafana/data";

import type { ResponseOf } from "../../src/shared/api/types";

export type Trace = ResponseOf<"trace">["DATA"];
type Span = Trace["tracing"][number];
export type Profile = ResponseOf<"profile">["DATA"];

/** Span attributes, and the columns that provide them. */
const ATTRIBUTES = {
  "client.address": "ip_0",
  "server.address": "ip_1",
  "server.port": "server_port",
  "network.protocol.name": "l7_protocol",
  "metaflow.observation_point": "tap_side",
  "metaflow.request_resource": "request_resource",
  "metaflow.response_code": "response_code",
  "metaflow.link": "reason",
  "metaflow.row_id": "_id",
};

/** Timeout, server error and client error. */
const FAILED = [2, 3, 4];

export function trace({ tracing: spans }: Trace, id: string): DataFrame {
  const field = (name: string, type: FieldType, value: (span: Span) => unknown) => ({
    name,
    type,
    values: spans.map(value),
  });
  const spanId = (index: number) => (index < 0 ? undefined : (index + 1).toString(16).padStart(16, "0"));
  const attributes = (span: Span) =>
    Object.entries(ATTRIBUTES)
      .map(([key, column]) => [key, span[column] ?? ""])
      .concat(Object.entries(JSON.parse(`${span.attribute || "{}"}`)))
      .flatMap(([key, value]) => (value === "" ? [] : { key, value }));
  const kind = ({ tap_side: side }: Span) => ({ c: "client", s: "server" })[side[0]!] ?? "internal";
  const { string, number, other } = FieldType;
  const fields = [
    field("traceID", string, () => id),
    field("spanID", string, (span) => spanId(span.id)),
    field("parentSpanID", string, (span) => spanId(span.parent_id)),
    field("operationName", string, (it) => `${it.request_type} ${it.endpoint || it.request_resource}`.trim()),
    field("serviceName", string, (span) => span.service_uname),
    field("serviceTags", other, (span) => [{ key: "service.name", value: span.service_uname }]),
    field("startTime", number, (span) => span.start_time_us / 1_000),
    field("duration", number, (span) => span.duration / 1_000),
    field("kind", string, kind),
    field("statusCode", number, (span) => (FAILED.includes(span.response_status) ? 2 : 0)),
    field("statusMessage", string, (span) => span.response_exception),
    field("tags", other, attributes),
  ];
  return createDataFrame({ name: "Trace", fields, meta: { preferredVisualisationType: "trace" } });
}

/** Lists the call tree depth-first, which is how Grafana finds each function's caller. */
export function flameGraph({ functions, node_values: { values: nodes } }: Profile): DataFrame {
  const callees = Map.groupBy(nodes.keys(), (at) => nodes[at]![1]);
  const rows: { level: number; value: number; self: number; label: string }[] = [];
  const pending = nodes[0]?.[3] ? [{ at: 0, level: 0 }] : [];
  for (let next; (next = pending.pop());) {
    const [name, , self, total] = nodes[next.at]!;
    const { level } = next;
    rows.push({ level, value: total * 1_000, self: self * 1_000, label: level ? functions[name]! : "total" });
    for (const at of callees.get(next.at)?.reverse() ?? []) pending.push({ at, level: level + 1 });
  }
  const fields = (["level", "value", "self", "label"] as const).map((name) => ({
    name,
    type: name === "label" ? FieldType.string : FieldType.number,
    values: rows.map((row) => row[name]),
    config: name === "value" || name === "self" ? { unit: "ns" } : {},
  }));
  return createDataFrame({ name: "Profile", fields, meta: { preferredVisualisationType: "flamegraph" } });
}

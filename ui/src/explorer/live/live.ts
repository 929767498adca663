/** Parsing and client-side filtering of the live request stream. */

import type { Schema } from "../../shared/api/types";
import { compile, holds, type Condition } from "../../shared/filter/filter";
import type { Entry } from "../list/list";

export type Call = Schema["ObservedRequest"];

const port = (address: string) => address.slice(address.lastIndexOf(":") + 1);
const ip = (address: string) => address.slice(0, address.lastIndexOf(":")).replace(/^\[|\]$/g, "");
/** As in SQL, a service that is shown as `cart (prod)` is also named `cart`. */
const names = (shown: string) => [shown, shown.replace(/ \(([^()]|\([^()]*\))*\)$/, "")];

/** Accessors by SQL tag. Tags without a side suffix yield both the client and the server value. */
const VALUES: Record<string, (call: Call) => (string | number)[]> = {
  auto_service: ({ from, to }) => [...names(from), ...names(to)],
  auto_service_0: ({ from }) => names(from),
  auto_service_1: ({ to }) => names(to),
  ip: ({ client, server }) => [ip(client), ip(server)],
  ip_0: ({ client }) => [ip(client)],
  ip_1: ({ server }) => [ip(server)],
  client_port: ({ client }) => [port(client)],
  server_port: ({ server }) => [port(server)],
  l7_protocol_str: ({ protocol }) => [protocol],
  request_type: (call) => [call.request_type],
  request_domain: (call) => [call.request_domain],
  endpoint: ({ endpoint }) => [endpoint],
  request_resource: ({ resource }) => [resource],
  response_status_str: ({ status }) => [status],
  response_code: ({ code, status }) => [code === 0 && status !== "normal" ? "none" : code],
  response_exception: ({ exception }) => [exception],
  response_duration: (call) => [call.duration_us],
  trace_id: (call) => [call.trace_id],
};

/** Compiles a filter to a predicate, and lists the terms that cannot be applied to live requests. */
export function liveFilter(text: string): { fits: (call: Call) => boolean; ignored: string[] } {
  const { conditions } = compile(text, "requests");
  const known = conditions.filter(({ any }) => any.every(({ column }) => Object.hasOwn(VALUES, column)));
  const fits = ({ any, isNegated }: Condition, call: Call) =>
    any.some((one) => VALUES[one.column]!(call).some((found) => holds(one, `${found}`))) !== isNegated;
  return {
    fits: (call) => known.every((condition) => fits(condition, call)),
    ignored: conditions.filter((condition) => !known.includes(condition)).map(({ text }) => text),
  };
}

/** Key shared by all observations of a request; undefined if they cannot be correlated. */
export const identity = ({ client, server, req_tcp_seq, request_id }: Call) =>
  req_tcp_seq || request_id ? [client, server, req_tcp_seq, request_id].join() : undefined;

/**
 * Converts a streamed call to a list entry. Its row is not stored yet, so the ID encodes the lookup key,
 * which the trace page resolves with `liveStatement`.
 */
export function liveRequest(call: Call, key: string): Entry {
  const { from, to, protocol, endpoint, resource, status, exception } = call;
  const time = call.time - call.duration_us;
  const numbers = { code: `${call.code}`, duration: `${call.duration_us}` };
  return {
    id: "",
    key,
    time,
    trace: ["live", time, port(call.client), call.req_tcp_seq, call.request_id].join("-"),
    values: {
      client: from,
      server: to,
      protocol,
      method: call.request_type,
      endpoint,
      resource,
      status,
      exception,
      ...numbers,
    },
  };
}

/** Query for the stored row of a live request; undefined for other IDs. */
export function liveStatement(id: string): string | undefined {
  const found = /^live-(\d+)-(\d+)-(\d+)-(\d+)$/.exec(id);
  if (!found) return undefined;
  const [start = 0, port, sequence, request] = found.slice(1).map(Number);
  const seconds = Math.floor(start / 1e6);
  return `SELECT _id FROM l7_flow_log WHERE time >= ${seconds - 1} AND time <= ${seconds + 600}
  AND start_time >= ${seconds - 1} AND start_time <= ${seconds + 2}
  AND client_port = ${port} AND req_tcp_seq = ${sequence} AND request_id = ${request}
ORDER BY observation_point DESC LIMIT 1`;
}

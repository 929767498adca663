/** The requests of the live stream. */

import type { Schema } from "../../shared/api/types";
import type { Entry } from "../list/list";

export type Call = Schema["ObservedRequest"];

const port = (address: string) => address.slice(address.lastIndexOf(":") + 1);

/** Key shared by all observations of a request; undefined if they cannot be correlated. */
export const identity = ({ client, server, req_tcp_seq, request_id }: Call) =>
  req_tcp_seq || request_id ? [client, server, req_tcp_seq, request_id].join() : undefined;

/**
 * Converts a streamed call to a list entry. Its row is not stored yet, so the ID encodes the lookup key,
 * which the trace page resolves with `liveKey`.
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

/**
 * Adds a further observation of a request to its entry. Only the client's own host knows its service, and
 * likewise for the server: the others see an address, and name the host that has it.
 */
export function withObservation(entry: Entry, { observation_point: point, from, to }: Call): Entry {
  const values = { ...entry.values };
  if (point === "c-p") values.client = from;
  if (point === "s-p") values.server = to;
  return { ...entry, values };
}

/** What finds the stored row of a live request; undefined for other IDs. */
export function liveKey(id: string): Schema["LiveRequestKey"] | undefined {
  const found = /^live-(\d+)-(\d+)-(\d+)-(\d+)$/.exec(id);
  if (!found) return undefined;
  const [start_time = 0, client_port = 0, req_tcp_seq = 0, request_id = 0] = found.slice(1).map(Number);
  return { start_time, client_port, req_tcp_seq, request_id };
}

/** Which kinds of data the cluster has received. */

import { get } from "../shared/api/client";
import { explore } from "../shared/api/page";
import type { Schema } from "../shared/api/types";

export const KINDS = [
  { name: "Requests", table: "application", page: "/services" },
  { name: "Spans", table: "spans", page: "/spans" },
  { name: "Logs", table: "logs", page: "/logs" },
  { name: "Metrics", table: "samples", page: "/explore" },
];

/** Without `seconds`, all stored data counts. */
export async function arrivals(signal: AbortSignal, seconds?: number) {
  const [{ members, node_id }, { tables }] = await Promise.all([
    get<Schema["Members"]>("/v1/cluster/members", signal),
    explore("arrivals", { last: seconds }, signal),
  ]);
  return {
    agents: members.reduce((sum, { state, agents }) => sum + (state === "dead" ? 0 : agents), 0),
    tables,
    grpc: members.find((member) => member.node_id === node_id)?.grpc ?? undefined,
  };
}

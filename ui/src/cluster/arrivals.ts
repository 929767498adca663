/** Which kinds of data the cluster has received. */

import { get, query } from "../shared/api/client";
import { text } from "../shared/api/rows";
import type { Schema } from "../shared/api/types";

export const KINDS = [
  { name: "Requests", table: "application", page: "/services" },
  { name: "Spans", table: "spans", page: "/spans" },
  { name: "Logs", table: "logs", page: "/logs" },
  { name: "Metrics", table: "samples", page: "/explore" },
];

/** Each part stops at its first row. Without `seconds`, all stored data counts. */
export const arrivalsStatement = (seconds?: number) =>
  KINDS.map(({ table }) => {
    const where = seconds ? ` WHERE time > now() - ${seconds}` : "";
    return `SELECT '${table}' AS kind FROM (SELECT time FROM ${table}${where} LIMIT 1)`;
  }).join("\nUNION ALL ");

export async function arrivals(signal: AbortSignal, seconds?: number) {
  const [{ members, node_id }, { rows }] = await Promise.all([
    get<Schema["Members"]>("/v1/cluster/members", signal),
    query(arrivalsStatement(seconds), signal),
  ]);
  return {
    agents: members.reduce((sum, { state, agents }) => sum + (state === "dead" ? 0 : agents), 0),
    tables: rows.map((row) => text(row, "kind")),
    grpc: members.find((member) => member.node_id === node_id)?.grpc ?? undefined,
  };
}

/** Cluster API: node and agent status, and helpers for presenting it. */

import { get, ApiError } from "../shared/api/client";
import type { State } from "../shared/api/conditions";
import type { ResponseOf, Schema } from "../shared/api/types";

export type ClusterNode = Schema["NodeSummary"];
export type Overview = Schema["Overview"];
export type Agent = Schema["AgentWithNode"];
export type Missing = Schema["MissingNode"];
export type Agents = Schema["AgentsResponse"];
export type Group = Schema["GroupSummary"];
export type GroupDetail = Schema["GroupDetail"];
export type Finding = Schema["Check"] & { nodes: string[] };

export type Event = Schema["Event"] & { node: string };

export const overview = (signal: AbortSignal) => get<Overview>("/v1/cluster/status", signal);

/** Maximum number of agents to list at once. The response for 100,000 agents is 60 MB. */
export const LISTED_MAX = 2_000;

export interface AgentFilter {
  group: string;
  /** An agent status or configuration state. */
  status: string;
  /** A host name substring or an exact ID. */
  text: string;
}

/** Lists agents, or returns only their count if there are too many. */
export async function agents(
  wanted: AgentFilter,
  signal: AbortSignal,
): Promise<Agents & { tooMany: number }> {
  const { group, status, text } = wanted;
  let { agents: count } = await overview(signal);
  if (count > LISTED_MAX) {
    if (text) return { tooMany: 0, ...(await found(text, signal)) };
    if (group) count = (await get<Group>(`/v1/agent-groups/${encodeURIComponent(group)}`, signal)).agents;
    // Agents in any other status are either few or need attention.
    const isNarrow = count <= LISTED_MAX || (status && status !== "ok");
    if (!isNarrow) return { tooMany: count, agents: [], missing: [], warnings: [] };
  }
  const query = new URLSearchParams(Object.entries({ group, status }).filter(([, value]) => value));
  const response = await get<Agents>(`/v1/cluster/agents?${query}`, signal);
  return { ...response, tooMany: 0, agents: response.agents.filter((agent) => matchesAgent(agent, text)) };
}

/** Looks up agents by ID, machine ID or host name. Returns an empty list if none match. */
export async function found(text: string, signal: AbortSignal): Promise<Agents> {
  try {
    return await get<Agents>(`/v1/cluster/agents/${encodeURIComponent(text)}`, signal);
  } catch (error) {
    if (!(error instanceof ApiError) || error.status !== 404) throw error;
    return { agents: [], missing: [], warnings: [] };
  }
}

export const matchesAgent = ({ host, agent_id, machine_id }: Agent, text: string) =>
  host.toLowerCase().includes(text.toLowerCase()) ||
  `${agent_id}` === text ||
  machine_id === text ||
  machine_id.startsWith(`${text}~`);

export const findings = async (signal: AbortSignal) =>
  merged(await get<ResponseOf<"doctor">>("/v1/doctor", signal));

const ORDER = { fail: 0, warn: 1, ok: 2 };

/** Deduplicates findings across nodes and sorts them by severity. */
export function merged({ nodes }: ResponseOf<"doctor">): Finding[] {
  const known = new Map<string, Finding>();
  for (const { name, response } of nodes) {
    for (const check of response?.checks ?? []) {
      // Key on the advice, because the measured values differ between nodes.
      const key =
        check.health === "ok" ? `${name}/${check.check}/${check.found}` : check.check + check.advice;
      const one = known.get(key);
      if (!one) known.set(key, { ...check, nodes: [name] });
      else if (!one.nodes.includes(name)) one.nodes.push(name);
    }
  }
  return [...known.values()].toSorted((a, b) => ORDER[a.health] - ORDER[b.health]);
}

export async function events(kind: string, signal: AbortSignal): Promise<Event[]> {
  const query = new URLSearchParams({ limit: "200", ...(kind && { kind }) });
  return latest(await get<ResponseOf<"events">>(`/v1/events?${query}`, signal));
}

/** Merges events from all nodes, newest first. */
export function latest({ nodes }: ResponseOf<"events">): Event[] {
  const all = nodes.flatMap(({ name, response }) =>
    (response?.events ?? []).map((event) => ({ ...event, node: name })),
  );
  return all.toSorted((a, b) => b.time_ms - a.time_ms);
}

export type StoreServer = ResponseOf<"stores">[number];

export const stores = (signal: AbortSignal) => get<StoreServer[]>("/v1/stores", signal);

export const STORE_HEALTH: Record<StoreServer["state"], State> = {
  complete: "fine",
  behind: "errors",
  empty: "errors",
  unreachable: "failing",
};

/** Maps a status to the state of its health indicator. */
export function stateOf(status: Schema["MemberState" | "AgentStatus" | "ConfigState"]): State {
  if (["ready", "ok", "applied"].includes(status)) return "fine";
  return ["dead", "silent", "refused"].includes(status) ? "failing" : "errors";
}

/** Flattens the group tree in depth-first order. */
export function inTree(groups: Group[]): (Group & { depth: number })[] {
  const below = (parent: string, depth: number): (Group & { depth: number })[] =>
    depth > groups.length
      ? []
      : groups
          .filter((group) => group.parent === parent)
          .toSorted((a, b) => a.name.localeCompare(b.name))
          .flatMap((group) => [{ ...group, depth }, ...below(group.name, depth + 1)]);
  return below("", 0);
}

/** Describes a group's match rules. */
export function rules({ hostname, region, zone, labels }: Group["matches"]): string {
  const either = (name: string, values: string[]) =>
    values.length ? [`${name} ${values.join(" or ")}`] : [];
  const marks = Object.entries(labels).map(([name, value]) => `label ${name}=${value}`);
  return [...either("host", hostname), ...either("region", region), ...either("zone", zone), ...marks].join(
    ", ",
  );
}

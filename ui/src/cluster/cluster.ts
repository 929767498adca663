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

export const PAGE_AGENTS = 100;

/** A page of the agents that match, and the counts of all. Empty parameters are left out. */
export function agents(wanted: Record<string, string>, signal: AbortSignal): Promise<Agents> {
  const parameters = Object.entries({ ...wanted, limit: `${PAGE_AGENTS}` }).filter(([, value]) => value);
  return get<Agents>(`/v1/cluster/agents?${new URLSearchParams(parameters)}`, signal);
}

/** Looks up agents by ID, machine ID or host name. Returns an empty list if none match. */
export async function found(text: string, signal: AbortSignal): Promise<Omit<Agents, "counts">> {
  try {
    return await get<Agents>(`/v1/cluster/agents/${encodeURIComponent(text)}`, signal);
  } catch (error) {
    if (!(error instanceof ApiError) || error.status !== 404) throw error;
    return { agents: [], missing: [], warnings: [] };
  }
}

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

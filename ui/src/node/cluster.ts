/** What the nodes of a cluster say of themselves and of their agents, and what people make of it. */

import { get, Failure } from "./ask";
import type { State } from "./services";

export interface ClusterNode {
  node_id: number;
  name: string;
  /** ready, starting, draining, dead and the like. */
  state: string;
  zone: string;
  region: string;
  version: string;
  agents: number;
  agents_expected: number | null;
  wal_bytes: number;
  store_lag_ms: number;
  /** What it says of itself; none when it did not answer. */
  own: {
    rows_accepted: number;
    rows_refused: number;
    rows_lost_by_agents: number;
    memory_used_bytes: number;
    memory_budget_bytes: number;
    uptime_seconds: number;
  } | null;
}

export interface Overview {
  cluster: string;
  nodes_ready: number;
  agents: number;
  problems: string[];
  nodes: ClusterNode[];
}

export interface Agent {
  agent_id: number;
  host: string;
  machine_id: string;
  /** ok, losing, faulty, shedding, stopped, disabled or silent. */
  status: string;
  version: string;
  node: string;
  group: string;
  region: string;
  zone: string;
  labels: Record<string, string>;
  /** Such as "web@4". */
  config: string;
  /** applied, waiting, restart or refused. */
  config_state: string;
  config_pending: string[];
  config_error: string;
  silent_seconds: number | null;
  cpu_percent: number;
  memory_bytes: number;
  spool_bytes: number;
  lost_rows: number;
  losses: Record<string, number>;
  last_error: string;
  processes: number;
  listeners: number;
  kernel: string;
  architecture: string;
}

export interface Missing {
  node_id: number;
  reason: string;
}

export interface Agents {
  agents: Agent[];
  /** Nodes that did not answer, so that their agents may be missing. */
  missing: Missing[];
  warnings: string[];
}

export interface Group {
  name: string;
  parent: string;
  matches: { hostname: string[]; region: string[]; zone: string[]; labels: Record<string, string> };
  is_off: boolean;
  current: number;
  /** `share` in hundredths of a percent. */
  rollout: { version: number; share: number; at: number; stopped: string | null } | null;
  agents: number;
  applied: number;
  waiting: number;
  restart: number;
  refused: number;
  silent: number;
}

export interface GroupDetail extends Group {
  versions: { number: number; settings: string; at: number; note: string }[];
  /** With what the groups above it set, as TOML. */
  effective: string;
}

/** An answer of each node, or why there is none. */
interface OfNodes<T> {
  nodes: { node_id: number; name: string; answer?: T }[];
}

interface Check {
  check: string;
  health: "ok" | "warn" | "fail";
  found: string;
  advice: string;
}

export interface Finding extends Check {
  nodes: string[];
}

export interface Event {
  time_ms: number;
  node: string;
  kind: string;
  subject: string;
  text: string;
}

export const overview = (signal: AbortSignal) => get<Overview>("/v1/cluster/status", signal);

/** More agents than this are not listed at once: with 100,000, an answer has 60 MB. */
export const LISTED_MAX = 2_000;

export interface Wanted {
  group: string;
  /** A status of agents, or a state of their configuration. */
  status: string;
  /** A part of a host name, or a whole id. */
  text: string;
}

/** Agents, or only how many there are when they are too many to list. */
export async function agents(wanted: Wanted, signal: AbortSignal): Promise<Agents & { tooMany: number }> {
  const { group, status, text } = wanted;
  let { agents: count } = await overview(signal);
  if (count > LISTED_MAX) {
    if (text) return { tooMany: 0, ...(await found(text, signal)) };
    if (group) count = (await get<Group>(`/v1/agent-groups/${encodeURIComponent(group)}`, signal)).agents;
    // Those in another state are few, or somebody has to see it.
    const isNarrow = count <= LISTED_MAX || (status && status !== "ok");
    if (!isNarrow) return { tooMany: count, agents: [], missing: [], warnings: [] };
  }
  const query = new URLSearchParams(Object.entries({ group, status }).filter(([, value]) => value));
  const answer = await get<Agents>(`/v1/cluster/agents?${query}`, signal);
  return { ...answer, tooMany: 0, agents: answer.agents.filter((agent) => isMeant(agent, text)) };
}

/** The agents with this id, machine id or host name; none is no failure. */
export async function found(text: string, signal: AbortSignal): Promise<Agents> {
  try {
    return await get<Agents>(`/v1/cluster/agents/${encodeURIComponent(text)}`, signal);
  } catch (error) {
    if (!(error instanceof Failure) || error.status !== 404) throw error;
    return { agents: [], missing: [], warnings: [] };
  }
}

export const isMeant = ({ host, agent_id, machine_id }: Agent, text: string) =>
  host.toLowerCase().includes(text.toLowerCase()) ||
  `${agent_id}` === text ||
  machine_id === text ||
  machine_id.startsWith(`${text}~`);

export const findings = async (signal: AbortSignal) =>
  merged(await get<OfNodes<{ checks: Check[] }>>("/v1/doctor", signal));

const ORDER = { fail: 0, warn: 1, ok: 2 };

/** What several nodes found alike stands there once, the worst first. */
export function merged({ nodes }: OfNodes<{ checks: Check[] }>): Finding[] {
  const known = new Map<string, Finding>();
  for (const { name, answer } of nodes) {
    for (const check of answer?.checks ?? []) {
      // Advice says what is wrong; measured figures differ between nodes.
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
  return latest(await get<OfNodes<{ events: Omit<Event, "node">[] }>>(`/v1/events?${query}`, signal));
}

/** Events of all nodes, the latest first. */
export function latest({ nodes }: OfNodes<{ events: Omit<Event, "node">[] }>): Event[] {
  const all = nodes.flatMap(({ name, answer }) =>
    (answer?.events ?? []).map((event) => ({ ...event, node: name })),
  );
  return all.toSorted((a, b) => b.time_ms - a.time_ms);
}

/** How the dot of a status looks. */
export function stateOf(status: string): State {
  if (["ready", "ok", "applied"].includes(status)) return "fine";
  return ["dead", "silent", "refused"].includes(status) ? "failing" : "errors";
}

/** Groups in the order of their tree, each with its depth. */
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

/** The rules by which a group takes its agents, in words. */
export function rules({ hostname, region, zone, labels }: Group["matches"]): string {
  const either = (name: string, values: string[]) =>
    values.length ? [`${name} ${values.join(" or ")}`] : [];
  const marks = Object.entries(labels).map(([name, value]) => `label ${name}=${value}`);
  return [...either("host", hostname), ...either("region", region), ...either("zone", zone), ...marks].join(
    ", ",
  );
}

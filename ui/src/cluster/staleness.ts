/** Whether recent data is missing because agents are silent or nodes are behind. */

import { get } from "../shared/api/client";
import type { Schema } from "../shared/api/types";
import { longDuration } from "../shared/format";
import { LISTED_MAX, type Agents } from "./cluster";

/** Nodes normally store rows within a few seconds. */
const LAG_SECONDS_MAX = 15;
const NAMED_MAX = 3;

export interface Staleness {
  text: string;
  /** The page with the details. */
  path: string;
}

export async function staleness(seconds: number, signal: AbortSignal): Promise<Staleness[]> {
  const [{ members }, { agents }] = await Promise.all([
    get<Schema["Members"]>("/v1/cluster/members", signal),
    get<Agents>(`/v1/cluster/agents?status=silent&sort=seen&limit=${LISTED_MAX}`, signal),
  ]);
  const nodes = members.filter(({ state }) => state !== "dead" && state !== "left");
  const cluster = { agents: nodes.reduce((sum, node) => sum + node.agents, 0), nodes };
  // A reinstalled agent has a new ID, so its host may not be silent at all.
  const isChecked = agents.length > 0 && cluster.agents > 0 && cluster.agents <= LISTED_MAX;
  const all = isChecked ? (await get<Agents>("/v1/cluster/agents", signal)).agents : [];
  const reporting = new Set(all.filter(({ status }) => status !== "silent").map(({ host }) => host));
  const silent = agents.filter(
    ({ host, machine_id }) => !reporting.has(host) && !machine_id.endsWith("-replay"),
  );
  return reasons(cluster, silent, seconds, agents.length === LISTED_MAX);
}

/** An agent that fell silent before the last `seconds` may be retired, and matters only if none is left. */
export function reasons(
  cluster: { agents: number; nodes: { store_lag_ms: number }[] },
  silent: { host: string; silent_seconds: number | null }[],
  seconds: number,
  isTruncated = false,
): Staleness[] {
  const found: Staleness[] = [];
  const gone = silent.filter(
    ({ silent_seconds }) => !cluster.agents || (silent_seconds ?? Infinity) <= seconds,
  );
  if (gone.length) {
    const names = gone.slice(0, NAMED_MAX).map(({ host }) => host);
    const more =
      gone.length > NAMED_MAX
        ? ` and ${isTruncated ? "at least " : ""}${gone.length - NAMED_MAX} more hosts`
        : "";
    const since = gone.reduce((least, one) => Math.min(least, one.silent_seconds ?? Infinity), Infinity);
    const period = Number.isFinite(since) ? ` for ${longDuration(since)}` : "";
    found.push({ text: `No data from ${names.join(", ")}${more}${period}.`, path: "/cluster/agents" });
  }
  const lag = Math.max(0, ...cluster.nodes.map(({ store_lag_ms }) => store_lag_ms / 1000));
  if (lag > LAG_SECONDS_MAX) {
    const text = `Storage is ${longDuration(lag)} behind, so the latest figures are too low.`;
    found.push({ text, path: "/cluster" });
  }
  return found;
}

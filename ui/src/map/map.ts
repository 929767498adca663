/** Loads the service map, and selects what to draw. */

import { errorShare, stateOf } from "../services/services";
import { CONDITIONS, type State } from "../shared/api/conditions";
import type { Diagnosis } from "../shared/api/diagnosis";
import { getPage } from "../shared/api/page";
import type { ResponseOf, Schema } from "../shared/api/types";
import type { Time } from "../shared/state/url";

const GROUP_NAMES: Record<string, string> = {
  service: "Services",
  namespace: "Namespaces",
  unit: "Units",
  host: "Hosts",
  cluster: "Clusters",
  zone: "Zones",
  region: "Regions",
};

/** Any other grouping is by an attribute, such as `k8s.label.team`. */
export const groupName = (group: string) => GROUP_NAMES[group] ?? `Values of ${group}`;

/** Without a `group`, the node chooses one. */
export const loadMap = (time: Time, filter: string, signal: AbortSignal, group = "", limitScan = true) =>
  getPage<ResponseOf<"map">>("/v1/map", time, filter, signal, { group, limit_scan: limitScan });

/** Label for rows without a value, such as hosts without an agent or services outside any namespace. */
export const UNNAMED = "(none)";

/** The map becomes unreadable beyond this many boxes. */
export const BOXES_MAX = 150;
/** A map of more services than this opens grouped or, if no grouping fits, with only the busiest. */
const UNGROUPED_MAX = 100;
export const BUSIEST_MAX = 40;
/** With more edges, only those of the highlighted box have labels. */
export const LABELS_MAX = 40;

export type Kind = "service" | "client" | "database" | "cache" | "queue" | "external";

const PROTOCOLS: [Kind, string[]][] = [
  ["database", ["MySQL", "PostgreSQL", "SQLServer", "MongoDB", "CQL", "ZooKeeper"]],
  ["cache", ["Redis", "Memcached"]],
  ["queue", ["Kafka", "MQTT", "AMQP", "OpenWire", "NATS", "Pulsar", "ZMTP", "RocketMQ"]],
];

export interface Box {
  name: string;
  kind: Kind;
  /** The kind in words, such as "Redis cache", or the condition of an unhealthy service. */
  role: string;
  /** Inbound requests per second, or outbound if there are none. */
  rate: number;
  errors: number;
  state: State;
}

export interface Call {
  client: string;
  server: string;
  rate: number;
  errors: number;
  state: State;
  protocol: string;
  /** 95th percentile of the latency as the client measured it, in microseconds. */
  delay: number | null;
}

export interface Graph {
  boxes: Box[];
  calls: Call[];
  /** Total number of boxes, including those not drawn. */
  all: number;
}

/**
 * Builds the graph from the busiest calls, up to the box limit. `onlyErrors` keeps only calls with errors. A
 * box's figures also include the calls that are not drawn. `isChosen` is false for a default `group`.
 */
export function buildGraph(
  counted: Call[],
  onlyErrors: boolean,
  health?: Diagnosis["services"],
  { group = "service", isChosen = true } = {},
): Graph {
  const calls = counted.filter(({ errors }) => !onlyErrors || errors > 0);
  const all = new Set(calls.flatMap(({ client, server }) => [client, server])).size;
  const limit = !isChosen && group === "service" && all > UNGROUPED_MAX ? BUSIEST_MAX : BOXES_MAX;
  const drawn = new Set<string>();
  for (const { client, server } of calls) {
    const more = Number(!drawn.has(client)) + Number(client !== server && !drawn.has(server));
    if (drawn.size + more <= limit) drawn.add(client).add(server);
  }
  const shown = calls.filter(({ client, server }) => drawn.has(client) && drawn.has(server));
  const boxes = [...drawn].map((name) =>
    group === "service"
      ? withHealth(box(name, counted), health)
      : { ...box(name, counted), kind: "service" as const, role: group },
  );
  return { boxes, calls: shown, all };
}

export const toCall = ({ client, server, protocol, figures }: Schema["MapCall"]): Call => ({
  client: client || UNNAMED,
  server: server || UNNAMED,
  rate: figures.rate,
  errors: errorShare(figures),
  state: stateOf(figures),
  protocol,
  delay: figures.p95_us ?? null,
});

/** Marks the calls to dead services as failing, and adds those that are missing. */
export function withDeadCalls(calls: Call[], dead: Call[]): Call[] {
  const servers = new Set(dead.map(({ server }) => server));
  const isMissing = (call: Call) =>
    !calls.some(({ client, server }) => client === call.client && server === call.server);
  const missing = dead.filter(isMissing).map((call) => ({ ...call, rate: 0, errors: 1, delay: null }));
  return [...missing, ...calls].map((call) =>
    servers.has(call.server) ? { ...call, state: "failing" } : call,
  );
}

const RANKS: State[] = ["fine", "errors", "failing"];

function box(name: string, calls: Call[]): Box {
  const served = calls.filter(({ server }) => server === name);
  const counted = served.length ? served : calls.filter(({ client }) => client === name);
  const rate = counted.reduce((sum, call) => sum + call.rate, 0);
  const errors = served.reduce((sum, call) => sum + call.errors * call.rate, 0) / (rate || 1);
  // Use the worst state among significant callers, so that one minor caller does not color the service.
  const worst = served.filter((call) => call.rate >= rate / 20).map(({ state }) => RANKS.indexOf(state));
  return { name, ...kindOf(name, served[0]?.protocol), rate, errors, state: RANKS[Math.max(0, ...worst)]! };
}

/** A service has the same health as on other pages. Other boxes have only their errors to go by. */
function withHealth(box: Box, health?: Diagnosis["services"]): Box {
  if (!health) return box;
  const { name, light } = CONDITIONS[health.find(({ service }) => service === box.name)?.state ?? "healthy"];
  return light === "fine" || light === "unknown"
    ? { ...box, state: "fine" }
    : { ...box, role: name, state: light };
}

/** Classifies a box by the protocol of its busiest caller, if it has one. */
function kindOf(name: string, protocol: string | undefined): Pick<Box, "kind" | "role"> {
  if (protocol === undefined) return { kind: "client", role: "client" };
  const isAddress = /^(internet|[\d.]+|[\da-f]*:[\da-f:.]*)$/i.test(name);
  const kind =
    PROTOCOLS.find(([, names]) => names.includes(protocol))?.[0] ?? (isAddress ? "external" : "service");
  return { kind, role: kind === "external" ? `external ${protocol}` : `${protocol} ${kind}`.trim() };
}

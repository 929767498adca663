/** Service map queries, and the selection of what to draw. */

import { stateOf } from "../services/services";
import { CONDITIONS, type State } from "../shared/api/conditions";
import type { Diagnosis } from "../shared/api/diagnosis";
import { known, noteLimit, number, text, type Query, type QueryResult, type Row } from "../shared/api/rows";
import {
  callsSource,
  distinctSource,
  latest,
  REQUESTS,
  source,
  where,
  whereClosed,
  whereLatest,
} from "../shared/filter/statement";
import type { Time } from "../shared/state/url";

/** Available groupings, the preferred first. Groupings without data are not offered. */
export const GROUPS: Group[] = [
  { key: "service", tag: "auto_service", name: "Services" },
  { key: "namespace", tag: "auto_namespace", name: "Namespaces" },
  { key: "unit", tag: "unit", name: "Units" },
  { key: "host", tag: "host", name: "Hosts" },
  { key: "cluster", tag: "pod_cluster", name: "Clusters" },
  { key: "zone", tag: "az", name: "Zones" },
  { key: "region", tag: "region", name: "Regions" },
];

export interface Group {
  /** Value of the URL parameter. */
  key: string;
  tag: string;
  name: string;
}

/** The key comes from the URL and becomes a quoted identifier, so it must not be able to end the quotes. */
const ATTRIBUTE = /^\w+\.[^`\\]+$/;

/** Resolves a grouping: one of GROUPS, or an attribute such as `k8s.label.team`. */
export const groupByKey = (key: string): Group | undefined =>
  GROUPS.find((group) => group.key === key) ??
  (ATTRIBUTE.test(key) ? { key, tag: key, name: `Values of ${key}` } : undefined);

/** Label for rows without a value, such as hosts without an agent or services outside any namespace. */
export const UNNAMED = "(none)";

/** The map becomes unreadable beyond this many boxes. */
export const BOXES_MAX = 150;
/** Up to this many services are shown ungrouped by default. */
const UNGROUPED_MAX = 100;
/** With more edges, only those of the highlighted box have labels. */
export const LABELS_MAX = 40;
const CALLS_MAX = 3_000;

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
  notes: string[];
}

/** The number of boxes in each grouping. They change slowly, so closed minutes suffice if there are any. */
export async function loadCounts(query: Query, time: Time, filter: string) {
  const count = async (table: string, where: string) => {
    const counts = GROUPS.map(({ key, tag }) => `Uniq(${tag}) AS ${key}`).join(", ");
    return (await query(`SELECT ${counts} FROM ${table} ${where}`)).rows[0];
  };
  const [closed, all] = [whereClosed(latest(time), filter), whereLatest(time, filter)];
  const counts = await count(distinctSource(latest(time), filter), closed);
  return number(counts, "service") > 0 || closed === all ? counts : count(source("application", filter), all);
}

/** The first grouping that yields several boxes and still fits on a screen. */
export function defaultGroup(counts: Row | undefined): Group {
  const fits = ({ key }: Group) => number(counts, key) > 1 && number(counts, key) <= UNGROUPED_MAX;
  return number(counts, "service") <= UNGROUPED_MAX ? GROUPS[0]! : (GROUPS.find(fits) ?? GROUPS[0]!);
}

/** Groupings that have data, plus the current one. */
export const availableGroups = (counts: Row | undefined, shown: Group) =>
  GROUPS.filter((group) => group === shown || group.key === "service" || number(counts, group.key) > 0);

/** Lists the available labels, tags and other attributes. */
export const ATTRIBUTES = "SHOW TAGS FROM application_map";
export const attributes = (rows: Row[]) =>
  rows.map((row) => text(row, "name")).filter((name) => name.includes("."));

export const callsStatement = async (query: Query, { tag }: Group, time: Time, filter: string) =>
  `SELECT \`${tag}_0\` AS client, \`${tag}_1\` AS server, ${REQUESTS},
  Sum(error) AS errors, Sum(server_error) AS server_errors, Sum(timeout) AS timeouts,
  Percentile(rrt, 0.95) AS delay, TopK(l7_protocol_str, 1) AS protocols
FROM ${await callsSource(query, time, filter, tag)} ${where(time, filter)}
GROUP BY client, server ORDER BY requests DESC LIMIT ${CALLS_MAX}`;

/**
 * Builds the graph from the busiest calls, up to the box limit. `onlyErrors` keeps only calls with errors. A
 * box's figures also include the calls that are not drawn.
 */
export function buildGraph(result: QueryResult, onlyErrors: boolean, health?: Diagnosis["services"]): Graph {
  const { rows, notes } = noteLimit(result, CALLS_MAX, "busiest calls");
  const counted = rows.map(call);
  const calls = counted.filter(({ errors }) => !onlyErrors || errors > 0);
  const all = new Set(calls.flatMap(({ client, server }) => [client, server])).size;
  const drawn = new Set<string>();
  for (const { client, server } of calls) {
    const more = Number(!drawn.has(client)) + Number(client !== server && !drawn.has(server));
    if (drawn.size + more <= BOXES_MAX) drawn.add(client).add(server);
  }
  const shown = calls.filter(({ client, server }) => drawn.has(client) && drawn.has(server));
  const boxes = [...drawn].map((name) => withHealth(box(name, counted), health));
  return { boxes, calls: shown, all, notes };
}

function call(row: Row): Call {
  const share = (count: number) => count / Math.max(number(row, "requests"), 1);
  const errors = share(number(row, "errors") + number(row, "timeouts"));
  const serverErrors = share(number(row, "server_errors") + number(row, "timeouts"));
  return {
    client: text(row, "client") || UNNAMED,
    server: text(row, "server") || UNNAMED,
    rate: number(row, "rate"),
    errors,
    state: stateOf(errors, serverErrors),
    protocol: text(row, "protocols"),
    delay: known(row, "delay"),
  };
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

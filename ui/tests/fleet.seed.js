/**
 * Fills an empty node with the other seeds, and with a store whose pods run on three hosts in two regions.
 * Real agents report its traffic, which has known totals and an outage.
 */

import assert from "node:assert/strict";
import { spawn } from "node:child_process";
import { once } from "node:events";
import { writeFile } from "node:fs/promises";
import { join } from "node:path";
import { text } from "node:stream/consumers";

import { gauge, query as statement, seed as seedDashboards, tagged } from "./dashboards.seed.js";
import { reportPods } from "./discovery.js";
import { capture, connection, PROTOCOLS } from "./packets.js";
import { recentStart, SECONDS, seed as seedSpans, send, service, times } from "./seed.js";
import { waitFor } from "./support.js";

/** From this second of the data on, checkout fails every request. */
export const OUTAGE_SECOND = 420;
/** This long before the data, one of its statements ran once more. */
export const EARLIER_SECONDS = 1_200;

const HOSTS = [
  { name: "eu-1", region: "eu", zone: "eu-a", ip: "192.0.2.1" },
  { name: "eu-2", region: "eu", zone: "eu-b", ip: "192.0.2.2" },
  { name: "us-1", region: "us", zone: "us-a", ip: "192.0.2.3" },
];

const PODS = Object.entries({
  "front-1": 0,
  "checkout-1": 1,
  "checkout-2": 2,
  "ledger-1": 1,
  "cache-1": 1,
  "broker-1": 2,
  "resolver-1": 0,
}).map(([name, host], at) => ({
  name,
  workload: name.split("-")[0],
  namespace: "store",
  host: HOSTS[host],
  ip: `198.51.100.${at + 1}`,
}));

const isOut = (second) => second >= OUTAGE_SECOND;

/** The client, the server, their protocol, the seconds between requests, and the request of a second. */
const LINKS = [
  ["front-1", "checkout-1", "http", 1, (second) => ({ subject: "/pay", isFailed: isOut(second) })],
  // The link between the regions loses every tenth request.
  [
    "front-1",
    "checkout-2",
    "http",
    2,
    (second) => ({ subject: "/quote", isFailed: isOut(second), isResent: second % 20 === 0 }),
  ],
  [
    "checkout-1",
    "ledger-1",
    "postgresql",
    2,
    (second) => ({ subject: "stock", isFailed: second % 40 === 0 }),
  ],
  ["checkout-1", "cache-1", "redis", 4, () => ({ subject: "basket" })],
  ["checkout-2", "broker-1", "kafka", 2, (second) => ({ subject: "receipts", isFailed: second % 10 === 0 })],
  ["checkout-1", "resolver-1", "dns", 5, (second) => ({ subject: "bank.test", isFailed: second % 20 === 0 })],
];

/** The packets that a host captures. */
function packetsOf(host, start) {
  return LINKS.flatMap(([from, to, protocol, interval, request], link) => {
    const [client, server] = [from, to].map((name) => PODS.find((pod) => pod.name === name));
    if (client.host !== host && server.host !== host) return [];
    const requests = times(SECONDS / interval, (n) => ({
      at: (start + n * interval) * 1_000 + 100,
      ms: 20,
      ...request(n * interval),
    }));
    return connection([client.ip, 40_000 + link], server.ip, PROTOCOLS[protocol], requests);
  });
}

/** Starts a host's agent, which waits for its capture. */
async function startAgent(node, host) {
  const directory = join(node.directory, host.name);
  // The limit is per second of the agent's clock, in which it gets all its requests.
  const settings = `region = "${host.region}"\nzone = "${host.zone}"\n[limits]\nrequest_rows_max = 0\n`;
  await writeFile(`${directory}.toml`, settings);
  const addresses = [host, ...PODS.filter((pod) => pod.host === host)].map(({ ip }) => `--address=${ip}`);
  const options = [
    ...[`--host-name=${host.name}`, ...addresses, `--server=127.0.0.1:${node.grpc}`],
    ...[`--config=${directory}.toml`, `--data-dir=${directory}`],
  ];
  const program = `${process.env.METAFLOW_PROGRAM ?? "metaflow"}-agent`;
  const child = spawn(program, ["follow", ...options], { stdio: ["pipe", "ignore", "pipe"] });
  return { host, child, ended: Promise.all([once(child, "exit"), text(child.stderr)]) };
}

async function sendTraffic(node, start) {
  const agents = await Promise.all(HOSTS.map((host) => startAgent(node, host)));
  try {
    // Rows that arrived before their pods and hosts would have only addresses.
    await reportPods(node, PODS, start - SECONDS);
    await waitFor(async () => {
      const { result } = await query(node, "SHOW TAG host VALUES FROM l7_flow_log");
      return HOSTS.every(({ name }) => result.values.flat().includes(name));
    });
    for (const { host, child } of agents) child.stdin.end(capture(packetsOf(host, start)));
    for (const { ended } of agents) {
      const [[code], log] = await ended;
      assert.equal(code, 0, log);
    }
  } finally {
    for (const { child } of agents) child.kill();
  }
}

/** What the agents would report about the pods, and about the JVMs of checkout. */
function usage(start) {
  return PODS.flatMap(({ name, workload, namespace, host }) => {
    const tags = { pod: name, pod_group: workload, pod_ns: namespace, service: workload, host: host.name };
    const own = (metric, valueAt, more) =>
      gauge(start, metric, { ...tagged(tags), k8s_pod_name: name, ...more }, valueAt);
    const heap = { jvm_memory_type: "heap" };
    const jvm = [
      own("jvm_memory_used_bytes", () => (name === "checkout-1" ? 5e8 : 1e9), heap),
      own("jvm_memory_limit_bytes", () => 2e9, heap),
      own("jvm_gc_time_seconds_total", (seconds) => seconds * 0.02),
      own("jvm_safepoint_time_seconds_total", (seconds) => seconds * 0.03),
      own("jvm_thread_count", () => 40),
    ];
    return [
      own("container_memory_working_set_bytes", () => 3e8),
      own("container_cpu_time_seconds_total", (seconds) => seconds / 2),
      ...(workload === "checkout" ? jvm : []),
    ];
  });
}

async function query(node, sql) {
  return (
    await fetch(`${node.url}/v1/query/`, { method: "POST", body: new URLSearchParams({ sql }) })
  ).json();
}

/** Returns the Unix time at which the data begins, once the rollups have all of it. */
export async function seed(node) {
  // All its minutes are closed, and the outage is recent enough for the detector's first rounds.
  const start = recentStart() - 120;
  await Promise.all([sendTraffic(node, start), seedSpans(node.url, start, start)]);
  await seedDashboards(node.url, start);
  await send(
    node.url,
    "/v1/metrics",
    ["Metrics", "metrics"],
    [[service("metaflow-agent"), usage(start * 1_000)]],
  );
  const earlier = statement((start - EARLIER_SECONDS) * 1_000, 2, "SELECT * FROM orders WHERE id = $1");
  await send(node.url, "/v1/traces", ["Spans", "spans"], [[service("cart"), [earlier]]]);
  const totals = { checkout: 900, broker: 300, resolver: 120, orders: 3_000, cart: 600, "unit-499": 1 };
  await waitFor(async () => {
    const sql = `SELECT auto_service, Sum(request) FROM application WHERE time >= ${start}
      AND time < ${start + SECONDS} GROUP BY auto_service`;
    const { result, provisional_since } = await query(node, sql);
    const found = new Map(result.values);
    return !provisional_since && Object.entries(totals).every(([name, total]) => found.get(name) === total);
  }, 90);
  await node.endWarmUp();
  return start;
}

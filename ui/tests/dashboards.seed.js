/**
 * Sends data with known totals for the bundled dashboards and the alert preview, and prints the time range.
 *
 *     node tests/dashboards.seed.js http://127.0.0.1:20416
 */

import {
  attributes,
  line,
  nanos,
  rangeFrom,
  recentStart,
  SECONDS,
  send,
  service,
  span,
  times,
} from "./seed.js";

export const SLOW_STATEMENT = 'SELECT * FROM "orders" WHERE note LIKE $1';

const call = (at, ms, more, isFailed) => ({
  ...span("call", at, ms, { kind: "client", isFailed }),
  attributes: attributes(more),
});
export const query = (at, ms, text) =>
  call(at, ms, { "db.system.name": "postgresql", "db.namespace": "shop", "db.query.text": text });

/** The statement that runs least often takes the most time: 20 × 900 ms, against 600 × 2 ms. */
function traces(start) {
  const kafka = {
    "messaging.system": "kafka",
    "messaging.destination.name": "mail",
    "messaging.operation.name": "send",
  };
  return [
    [service("reports"), times(20, (n) => query(start + n * 30_000, 900, SLOW_STATEMENT))],
    [
      service("cart"),
      times(600, (n) => [
        query(start + n * 1_000, 2, "SELECT * FROM orders WHERE id = $1"),
        span("/cart", start + n * 1_000, n < 300 ? 10 : 400),
        ...(n % 2 ? [] : [{ ...call(start + n * 1_000, 3, kafka, n % 20 === 0), kind: 4 }]),
      ]).flat(),
    ],
  ];
}

/** A sample every 15 seconds, of the seconds since the start. */
export const gauge = (start, name, labels, valueAt) => ({
  name,
  gauge: {
    dataPoints: times(SECONDS / 15 + 1, (n) => ({
      timeUnixNano: nanos(start + n * 15_000),
      asDouble: valueAt(n * 15),
      attributes: attributes(labels),
    })),
  },
});

/** Sent labels take the place of the tags of an agent's series. */
export const tagged = (tags) =>
  Object.fromEntries(Object.entries(tags).map(([name, value]) => [`metaflow_${name}`, value]));

/** What agents would report. */
function usage(start) {
  const disk = (host, mount, used) =>
    Object.entries({ used, free: 100 - used }).map(([state, size]) => {
      const labels = {
        ...tagged({ host }),
        system_filesystem_mountpoint: mount,
        system_filesystem_state: state,
      };
      return gauge(start, "system_filesystem_usage_bytes", labels, () => size * 1e9);
    });
  const pod = (workload, name, restarts) => {
    const labels = {
      ...tagged({ pod: name, pod_group: workload, pod_ns: "shop", host: "web-1" }),
      k8s_pod_name: name,
    };
    return [
      gauge(start, "container_memory_working_set_bytes", labels, () => 2e8),
      gauge(start, "container_cpu_time_seconds_total", labels, (seconds) => seconds / 4),
      gauge(start, "container_restarts_total", labels, (seconds) => (seconds < 200 ? 0 : restarts)),
    ];
  };
  const heap = { ...tagged({ service: "billing", host: "web-1" }), jvm_memory_type: "heap" };
  return [
    ...["web-1", "db-1"].map((host) =>
      gauge(start, "system_uptime_seconds", tagged({ host }), (seconds) => 7_200 + seconds),
    ),
    ...disk("web-1", "/", 40),
    ...disk("db-1", "/", 20),
    ...disk("db-1", "/var/lib/data", 97),
    ...pod("cart", "cart-1", 0),
    ...pod("cart", "cart-2", 3),
    ...pod("mail", "mail-1", 0),
    gauge(start, "jvm_memory_used_bytes", heap, () => 9e8),
    gauge(start, "jvm_memory_limit_bytes", heap, () => 1e9),
  ];
}

/** Twelve gauges near 100, of which s3 is zero from the fifth minute on. */
const slots = (start) =>
  times(12, (n) =>
    gauge(start, "free_slots", { shard: `s${n}` }, (seconds) => (n === 3 && seconds >= 300 ? 0 : 100 + n)),
  );

/** Returns the Unix time at which the data begins. */
export async function seed(url, start = recentStart()) {
  const ms = start * 1_000;
  await send(url, "/v1/traces", ["Spans", "spans"], traces(ms));
  await send(
    url,
    "/v1/logs",
    ["Logs", "logRecords"],
    [[service("cart"), [line(ms + 5_000, "<b>out of stock</b>", 17)]]],
  );
  const metrics = [
    [service("metaflow-agent"), usage(ms)],
    [service("pool"), slots(ms)],
  ];
  await send(url, "/v1/metrics", ["Metrics", "metrics"], metrics);
  return start;
}

if (import.meta.main) console.log(rangeFrom(await seed(process.argv[2])));

/**
 * Sends OTLP data with known totals to an empty node, and prints the time range to open.
 *
 *     node tests/seed.js http://127.0.0.1:20416
 */

import assert from "node:assert/strict";
import { createHash } from "node:crypto";
import { once } from "node:events";
import { request } from "node:http";
import { text } from "node:stream/consumers";
import { setTimeout } from "node:timers/promises";

/** The data covers this long. The large fleet has the same length before it. */
export const SECONDS = 600;
const BATCH_ITEMS = 2_000;
const ATTEMPTS_MAX = 5;
const KINDS = { internal: 1, server: 2, client: 3 };

export const times = (count, item) => Array.from({ length: count }, (_, at) => item(at));
export const attributes = (object) =>
  Object.entries(object).map(([key, value]) => ({
    key,
    value: typeof value === "number" ? { intValue: `${value}` } : { stringValue: value },
  }));
let ids = 0;
const id = (digits) => createHash("md5").update(`${ids++}`).digest("hex").slice(0, digits);
export const nanos = (ms) => `${ms}000000`;

export function span(name, startMs, ms, { kind = "server", parent, traceId, isFailed, ...more } = {}) {
  const http = {
    "http.request.method": "GET",
    "http.route": name,
    "url.path": name,
    "http.response.status_code": isFailed ? 500 : 200,
  };
  return {
    traceId: parent?.traceId ?? traceId ?? id(32),
    spanId: id(16),
    parentSpanId: parent?.spanId,
    name: kind === "internal" ? name : `GET ${name}`,
    kind: KINDS[kind],
    startTimeUnixNano: nanos(startMs),
    endTimeUnixNano: nanos(startMs + ms),
    attributes: attributes({ ...(kind !== "internal" && http), ...more }),
    status: { code: isFailed ? 2 : 0 },
  };
}

export const line = (ms, text, severityNumber = 9) => ({
  timeUnixNano: nanos(ms),
  severityNumber,
  body: { stringValue: text },
});

export const service = (name, more) => ({ "service.name": name, ...more });
const inNamespace = (name) => ({ "k8s.namespace.name": name });

/** web calls orders 3,000 times. The 120 calls of the tenant acme are slow, and 60 on one pod fail. */
function shop(start) {
  const [web, pods] = [[], [[], [], []]];
  times(3_000, (n) => {
    const [isSlow, isFailed, at] = [n % 25 === 3, [2, 5, 8].includes(n % 150), start + n * 200];
    const ms = isSlow ? 800 + (n === 1_503) * 100 : 20;
    const root = span("/shop", at, ms + 4);
    const parent = span("/orders", at + 1, ms + 2, { kind: "client", parent: root, isFailed });
    const more = { tenant: isSlow ? "acme" : `t${n % 7}`, items: isSlow ? 500 + n : n % 97 };
    web.push(root, parent);
    pods[n % 3].push(span("/orders", at + 2, ms, { parent, isFailed, ...more }));
  });
  const pod = (n) => ({ "k8s.pod.name": `orders-${n}`, "service.version": n === 2 ? "2.0" : "1.9" });
  return [
    [service("web", inNamespace("shop")), web],
    ...pods.map((spans, n) => [service("orders", { ...inNamespace("shop"), ...pod(n) }), spans]),
  ];
}

/** 500 services in 20 namespaces. Each calls its successor, and the first of the next namespace. */
function fleet(start) {
  const spans = times(500, () => []);
  times(500, (n) => {
    for (const callee of [n % 25 < 24 && n + 1, n % 25 === 0 && n < 475 && n + 25].filter(Boolean)) {
      const parent = span("/call", start + n * 100, 12, { kind: "client" });
      spans[n].push(parent);
      spans[callee].push(span("/call", start + n * 100 + 1, 10, { parent }));
    }
  });
  return spans.map((own, n) => [service(`unit-${n}`, inNamespace(`team-${Math.floor(n / 25)}`)), own]);
}

function traces(start) {
  const root = span("/report", start, 90, { traceId: "d".repeat(32) });
  return [
    ...shop(start),
    // One name in two environments, of which one always fails.
    ...["prod", "staging"].map((name) => [
      service("api", { "deployment.environment.name": name }),
      times(100, (n) => span("/v1", start + n * 1_000, 9, { isFailed: name === "staging" })),
    ]),
    [service("ms/report"), [root, span("Report.render", start + 5, 70, { kind: "internal", parent: root })]],
    // These differ in nothing but their IDs and a number.
    [service("burst"), times(450, (n) => span("/burst", start + 60_000, 5, { n }))],
  ];
}

const logs = (start) => [
  [
    service("busy"),
    times(3_000, (n) =>
      n === 1_500 ? line(start + n * 10, "NEEDLE", 17) : line(start + n * 10, `line ${n}`),
    ),
  ],
  [service("sametime"), times(450, (n) => line(start + 60_000, `row ${n}`))],
  [
    service("odd"),
    [
      line(start + 1, "\x1b[32mINFO\x1b[0m \x1b[1mserver\x1b[0m started"),
      line(start + 2, '=1+1, "<img src=x>"'),
      line(start + 3, '{"level":"error","msg":"payment declined","user":{"id":42}}', 0),
    ],
  ],
];

export async function send(url, path, [signal, items], resources, localAddress) {
  const all = resources.flatMap(([resource, own]) =>
    times(Math.ceil(own.length / BATCH_ITEMS), (at) => ({
      resource: { attributes: attributes(resource) },
      [`scope${signal}`]: [{ [items]: own.slice(at * BATCH_ITEMS, (at + 1) * BATCH_ITEMS) }],
    })),
  );
  const body = JSON.stringify({ [`resource${signal}`]: all });
  const options = { method: "POST", headers: { "Content-Type": "application/json" }, localAddress };
  for (let attempt = 1; ; attempt++) {
    const [response] = await once(request(url + path, options).end(body), "response");
    const reply = await text(response);
    // A fast machine reaches the sender's rate limit. Wait as an SDK would.
    if (response.statusCode !== 429 || attempt === ATTEMPTS_MAX) {
      return assert.ok(response.statusCode === 200 && !reply.includes("rejected"), reply);
    }
    await setTimeout(1_000 * Number(response.headers["retry-after"]));
  }
}

/** The URL parameters for the data that begins at a Unix time. */
export function rangeFrom(start) {
  const iso = (seconds) => new Date(seconds * 1_000).toISOString().replace(".000", "");
  return `from=${iso(start)}&to=${iso(start + SECONDS)}`;
}

/** The Unix time at which data begins that ended a minute ago. */
export const recentStart = () => Math.floor(Date.now() / 60_000) * 60 - SECONDS - 60;

/** Returns the Unix time at which the data begins. `largeStart` is that of the 500 services. */
export async function seed(url, start = recentStart(), largeStart = start - SECONDS) {
  await send(url, "/v1/traces", ["Spans", "spans"], traces(start * 1_000));
  await send(url, "/v1/logs", ["Logs", "logRecords"], logs(start * 1_000));
  // One sender may not introduce this many names at once.
  const large = fleet(largeStart * 1_000);
  for (const at of [0, 1]) {
    await send(
      url,
      "/v1/traces",
      ["Spans", "spans"],
      large.slice(250 * at, 250 * (at + 1)),
      `127.0.0.${2 + at}`,
    );
  }
  return start;
}

if (import.meta.main) console.log(rangeFrom(await seed(process.argv[2])));

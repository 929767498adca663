/**
 * Runs a hostile reader and a hostile sender beside the demo, each from an address of its own. Meanwhile,
 * another user loads pages, sends logs and calls the shop, and must notice no failure. Run by `./dev hostile`.
 */

import assert from "node:assert/strict";
import { spawn } from "node:child_process";
import { request } from "node:http";
import { hostname } from "node:os";
import { createInterface } from "node:readline";
import { test } from "node:test";
import { setTimeout as sleep } from "node:timers/promises";
import { gzipSync } from "node:zlib";

import { waitFor } from "./support.js";

const { METAFLOW_URL: url, METAFLOW_SHOP_URL: shop, METAFLOW_SECONDS: seconds } = process.env;
const [READER, SENDER] = ["127.0.0.66", "127.0.0.67"];
/** How much later than its interval a rule's evaluation may end. */
const RULE_SLACK_SECONDS = 15;

/** The demo has no pods, zones or labels, so its pages are filtered by other tags. */
const SUBJECTS = {
  host: hostname(),
  instanceTag: "process",
  streamLabel: "service_name",
  filters: {
    text: "nginx",
    namespace: "protocol=HTTP",
    label: `host=${hostname()}`,
    pod: "process~ngin",
    map: `host=${hostname()}`,
    failures: "code=4xx",
  },
};
const JSON_TYPE = { "Content-Type": "application/json" };

const numbers = (count) => Array.from({ length: count }, (_, at) => at);
const sql = (sql) => `/v1/query/?${new URLSearchParams({ sql })}`;
const promql = (query) => `/prometheus/api/v1/query?${new URLSearchParams({ query })}`;
const get = async (path) => (await fetch(url + path)).json();
// The demo reports no exception that the page Errors could show.
const attributes = [{ key: "exception.type", value: { stringValue: "LedgerError" } }];
const logRecords = [{ severityText: "ERROR", body: { stringValue: "the ledger is closed" }, attributes }];
const body = JSON.stringify({ resourceLogs: [{ scopeLogs: [{ logRecords }] }] });
assert.ok((await fetch(`${url}/v1/logs`, { method: "POST", headers: JSON_TYPE, body })).ok);
await (await fetch(`${shop}/no-such-page`)).text();
// A node holds back its built-in rules for its first minute.
while ((await get("/v1/alerts")).rules.some((rule) => !rule.evaluated_at)) {
  assert.ok(process.uptime() < 120, "the rules are not evaluated");
  await sleep(1_000);
}
// The first screen's sparklines need a closed minute.
const closed = sql("SELECT Sum(request) FROM application WHERE time > now() - 900 AND time < closedUntil()");
while (!(await get(closed)).result.values[0]?.[0]) {
  assert.ok(process.uptime() < 180, "no minute has closed");
  await sleep(1_000);
}
const end = Date.now() + seconds * 1_000;
const isSecondHalf = () => end - Date.now() < seconds * 500;
const loki = (services, line) =>
  JSON.stringify({
    streams: services.map((service_name) => ({
      stream: { service_name },
      values: [[`${Date.now()}000000`, line]],
    })),
  });

/** Huge blocks get the reader suspended, which would end its other attacks too early. */
const many = () => `WITH t AS (
  SELECT arrayJoin(splitByChar(',', leftPad('', ${isSecondHalf() ? 999 : 9}, ',')))
  AS x, time FROM l7_flow_log)`;
/** Each takes a number that keeps it from sharing an execution. */
const QUERIES = [
  (n) =>
    sql(`WITH leftPad('', 999999, 'a') AS a SELECT positionCaseInsensitive(concat(a, a), concat(a, '${n}'))`),
  (n) => sql(`${many()} SELECT sum(sipHash64(a.time, b.time, ${n})) FROM t a CROSS JOIN t b`),
  (n) => sql(`${many()} SELECT length(groupArray(leftPad(b.x, 999, '${n}'))) FROM t a CROSS JOIN t b`),
  (n) => promql(`m{${numbers(4).map(() => `a=~"${"()".repeat(1_800)}${n}"`)}}`),
  (n) => promql(`max_over_time(quantile_over_time(0.5, vector(time() + ${n})[1d:1s])[1d:1s])`),
  (n) =>
    `/loki/api/v1/query_range?${new URLSearchParams({ query: `{service_name=~".+"} | json | a = "${n}"` })}`,
  (n) => `/tempo/api/search?${new URLSearchParams({ q: `{} >> { name != "${n}" }` })}`,
  () => "/v1/diagnosis",
  () => "/v1/observe",
];
const EMPTY_RECORDS = gzipSync(
  JSON.stringify({ resourceLogs: [{ scopeLogs: [{ logRecords: Array(100_000).fill({}) }] }] }),
);
const UNFINISHED = Buffer.alloc(4 << 20);
const PUSHES = [
  () => ["/v1/logs", EMPTY_RECORDS, { ...JSON_TYPE, "Content-Encoding": "gzip" }],
  (n) => [
    "/loki/api/v1/push",
    loki(
      numbers(2_000).map((at) => `s-${n}-${at}`),
      "x",
    ),
    JSON_TYPE,
  ],
  (n) => [
    "/write",
    numbers(10_000)
      .map((at) => `m,id=${n}-${at} v=1`)
      .join("\n"),
  ],
  () => ["/write", UNFINISHED, { "Content-Length": UNFINISHED.length + 1 }],
];

/** How often the attackers got each status. */
const outcomes = {};

/** Sends a request, and hangs up without reading the response. */
async function attack(localAddress, patienceMs, path, body, headers) {
  const sent = request(url + path, { localAddress, headers, method: body ? "POST" : "GET", agent: false });
  let outcome = "no response";
  sent
    .on("error", () => {})
    .on("response", ({ statusCode }) => (outcome = statusCode))
    .end(body);
  await sleep(patienceMs);
  sent.destroy();
  const key = `${localAddress} ${path.split("?")[0]} ${outcome}`;
  outcomes[key] = (outcomes[key] ?? 0) + 1;
}

/** Returns the number of rounds. */
async function repeat(pauseMs, round) {
  let count = 0;
  for (; Date.now() < end; count++) await Promise.all([round(count), sleep(pauseMs)]);
  return count;
}

test("hostile clients harm only themselves", async (t) => {
  const subjects = ["nginx", "0", "error", JSON.stringify(SUBJECTS)];
  const loader = spawn(process.execPath, ["tests/load-pages.js", url, ...subjects]);
  t.after(() => loader.kill());
  const lines = createInterface({ input: loader.stdout })[Symbol.asyncIterator]();
  const pages = (await lines.next()).value.split(" ").filter((name) => !name.includes("trace"));
  const [failures, pageMs, pushMs] = [[], [], []];

  const [calls, pushes] = await Promise.all([
    repeat(200, async () => (await fetch(`${shop}/ledger`)).text()),
    repeat(1_000, async (n) => {
      const body = loki([`modest-${n % 100}`], `ledger ${n}`);
      const start = Date.now();
      const response = await fetch(`${url}/loki/api/v1/push`, { method: "POST", headers: JSON_TYPE, body });
      pushMs.push(Date.now() - start);
      if (!response.ok) failures.push(`a push: ${await response.text()}`);
    }),
    repeat(2_000, async (n) => {
      const start = Date.now();
      loader.stdin.write(`${pages[n % pages.length]} 900\n`);
      const { value: error } = await lines.next();
      if (error !== "") failures.push(`the page ${pages[n % pages.length]}: ${error}`);
      pageMs.push(Date.now() - start);
    }),
    repeat(5_000, async () => {
      for (const { name, error, evaluated_at, interval_seconds } of (await get("/v1/alerts")).rules) {
        const late = Date.now() / 1_000 - evaluated_at - interval_seconds;
        if (error || late > RULE_SLACK_SECONDS)
          failures.push(`the rule ${name}: ${error || `${late} s late`}`);
      }
    }),
    // The first clients wait for the node's timeout.
    ...numbers(200).map((at) =>
      repeat(0, (n) =>
        attack(READER, at < 100 ? 35_000 : 3_000, QUERIES[(at + n) % QUERIES.length](n * 200 + at)),
      ),
    ),
    ...numbers(40).map((at) =>
      repeat(0, (n) => attack(SENDER, 10_000, ...PUSHES[at % PUSHES.length](n * 40 + at))),
    ),
  ]);
  for (const [name, all] of Object.entries({ pages: pageMs, pushes: pushMs })) {
    all.sort((a, b) => a - b);
    t.diagnostic(`${all.length} ${name}: median ${all[all.length >> 1]} ms, slowest ${all.at(-1)} ms`);
  }
  t.diagnostic(`${calls} calls`);
  for (const outcome of Object.entries(outcomes).sort()) t.diagnostic(outcome.join(": "));
  assert.deepEqual(failures, []);

  for (const [rows, expected] of [
    ["requests WHERE request_resource = '/ledger' AND auto_service_1 = 'nginx'", calls],
    ["logs WHERE auto_service LIKE 'modest-%'", pushes],
  ]) {
    const count = async () => (await get(sql(`SELECT count(*) FROM ${rows}`))).result.values[0][0];
    await waitFor(async () => (await count()) === expected).catch(() => {});
    assert.equal(await count(), expected, rows);
  }
  const { checks } = (await get("/v1/doctor")).nodes[0].response;
  for (const [name, offender] of [
    ["quotas", READER],
    ["senders", SENDER],
  ]) {
    const text = JSON.stringify(checks.filter((check) => Object.values(check).includes(name)));
    assert.ok(text.includes(offender) && !text.includes("127.0.0.1 "), `${name}: ${text}`);
  }
});

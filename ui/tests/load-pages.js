/**
 * Sends the requests of pages to a node, without a browser, for `fleet` in cluster-tests.
 *
 *     node tests/load-pages.js URL SERVICE TRACE_ID LOG_TEXT [JSON]
 *
 * JSON replaces further `Subjects` of pages.ts, for a node without a generated fleet.
 *
 * Prints the names of the pages. Then reads lines of `PAGE SECONDS [JSON]`, whose JSON has no spaces and
 * applies only to that load. It answers each with a line that is empty or has the first error.
 */

import { createInterface } from "node:readline";

import { runnerImport } from "vite";

const [url, service, traceId, logText, others = "{}"] = process.argv.slice(2);

/** Replaces the modules with the browser's state, which need a document. */
const STATE = `export const clock = { sync() {} }, session = {}, partial = { record() {} },
  preferences = { zone: "utc" };`;
const withoutState = {
  name: "without-state",
  enforce: "pre",
  load: (id) => (id.endsWith(".svelte.ts") ? STATE : undefined),
};

// A page may hide a failure, or leave a request running after one, so all requests are tracked here.
let requests = [];
const send = globalThis.fetch;

/** Browsers open this many connections to a host, so the node gets a page's requests in waves. */
let connections = 6;
const queue = [];
async function sendInTurn(path, options) {
  if (connections-- <= 0) await new Promise((resolve) => queue.push(resolve));
  return send(url + path, options).finally(() => {
    connections += 1;
    queue.shift()?.();
  });
}

globalThis.fetch = (path, options) => {
  const response = sendInTurn(path, options);
  const check = async (it) => {
    const text = await it.clone().text();
    if (!it.ok) throw new Error(`${path.split("?")[0]}: ${it.status} ${text}`);
  };
  requests.push(response.then(check).catch((error) => error));
  return response;
};

const { module } = await runnerImport("./tests/pages.ts", { plugins: [withoutState] });
const subjects = { ...module.fleetSubjects(service, traceId, logText), ...JSON.parse(others) };
console.log(Object.keys(await module.pages(subjects)).join(" "));

for await (const line of createInterface({ input: process.stdin })) {
  const [name, seconds, changed = "{}"] = line.split(" ");
  const pages = await module.pages({ ...subjects, ...JSON.parse(changed) });
  requests = [];
  const own = await pages[name]({ last: Number(seconds) }).then(
    () => undefined,
    (error) => error,
  );
  const error = (await Promise.all(requests)).find(Boolean) ?? own;
  console.log(`${error ?? ""}`.replace(/\s+/g, " ").slice(0, 300));
}

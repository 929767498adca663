/**
 * The explorer, Errors, traces, profiles and the map in a real browser: each figure is what its label says,
 * and each link opens what it counted. It starts its own node (METAFLOW_PROGRAM).
 */

import assert from "node:assert/strict";
import { after, afterEach, before, beforeEach, test } from "node:test";

import { attributes, line, rangeFrom, send, service, span, times } from "./seed.js";
import { launchBrowser, startNode, waitFor } from "./support.js";

const START = Math.floor(Date.now() / 60_000) * 60 - 1_800;
/** Sampled spans make this earlier period as large as a fleet's. */
const LARGE_START = START - 1_200;
const [LARGE_SPANS, SAMPLE_RATE] = [1_000, 5_000];
const [THROWING, ASYNCHRONOUS] = ["a", "b"].map((digit) => digit.repeat(32));

let browser, page, node, browserErrors;

const exception = (type, message) => ({
  name: "exception",
  attributes: attributes({
    "exception.type": type,
    "exception.message": message,
    "exception.stacktrace": `${type}: ${message}\n    at reserve (stock.js:4:2)`,
  }),
});
const throwing = (one, ...events) => ({ ...one, events });

function spans(at) {
  const order = span("/order", at, 100, { traceId: THROWING, isFailed: true });
  const inner = (name, ms) => span(name, at + 1, ms, { kind: "internal", parent: order });
  const fan = span("/fan", at, 100, { traceId: ASYNCHRONOUS });
  const batch = span("/batch", at, 50);
  const retry = (n) => span("try", at + n, 1, { kind: "internal", parent: batch });
  const charge = (n, method, code) =>
    span("/charge", at + n * 100, 20 + (n % 60), {
      isFailed: code === 500,
      "http.request.method": method,
      "http.response.status_code": code,
    });
  const call = span("/charge", at, 30, { kind: "client" });
  const longCall = span("/send", at, 9, { kind: "client" });
  const item = (n) => `/item-${`${n}`.replace(/\d/g, (digit) => "ghijklmnop"[digit])}`;
  const asked = times(300, (n) => charge(n, n < 7 ? "GET" : "POST", n < 30 ? 500 : n < 34 ? 404 : 200));
  const reserve = throwing(
    inner("reserve", 90),
    exception("CacheMiss", "no entry"),
    exception("OutOfStock", "sku 77 is sold out"),
  );
  const retries = times(5, (n) => throwing(retry(n), exception("RetryError", `attempt ${n}`)));
  return [
    [service("shop"), [order, inner("price", 98), reserve, fan, batch, ...retries]],
    [service("worker"), [span("/consume", at + 1_000, 4_000, { parent: fan })]],
    [service("shopper"), [call]],
    [service("long-name-".repeat(20)), [longCall]],
    [service("mail"), [span("/send", at + 1, 5, { parent: longCall })]],
    [service("pay"), [...asked, span("/charge", at + 1, 25, { parent: call })]],
    [service("store"), [...times(449, (n) => span(item(n % 220), at + n, 3)), span("/rare", at, 9_000)]],
  ];
}

async function firstValue(sql) {
  const answer = await fetch(`${node.url}/v1/query/`, { method: "POST", body: new URLSearchParams({ sql }) });
  return (await answer.json()).result.values[0]?.[0];
}

before(async () => {
  [browser, node] = await Promise.all([launchBrowser(), startNode()]);
  const at = START * 1_000;
  const sampled = times(LARGE_SPANS, (n) =>
    span("/feed", LARGE_START * 1_000 + n * 500, 20, { isFailed: n % 100 === 0 }),
  );
  const resources = [...spans(at), [service("feed", { SampleRate: `${SAMPLE_RATE}` }), sampled]];
  await send(node.url, "/v1/traces", ["Spans", "spans"], resources);
  const lines = [
    ...times(20, (n) => line(at + n, `user=alice${n} logged in`)),
    ...["12:00:05,123 done", "12:00:05,456 done", "123 apples"].map((text) => line(at + 50, text)),
    line(at + 60, "PriceError: no rate\n    at convert (prices.js:7:1)", 17),
    { ...line(at + 70, "reserving"), traceId: THROWING },
    line(at - 86_400_000, "a day earlier"),
  ];
  await send(node.url, "/v1/logs", ["Logs", "logRecords"], [[service("auth"), lines]]);
  const sum = "SELECT Sum(request) FROM application WHERE auto_service = 'feed' AND time < closedUntil()";
  await waitFor(async () => (await firstValue(sum)) === LARGE_SPANS * SAMPLE_RATE, 90);
  await waitFor(async () => (await firstValue("SELECT count() FROM logs")) === lines.length);
});
after(async () => {
  await browser?.close();
  await node?.stop();
});

beforeEach(async () => {
  page = await browser.newPage({ viewport: { width: 1280, height: 900 } });
  page.setDefaultTimeout(Number(process.env.METAFLOW_TIMEOUT_MS ?? 30_000));
  browserErrors = [];
  page.on("pageerror", (error) => browserErrors.push(`${error}`));
  page.on("console", (message) => message.type() === "error" && browserErrors.push(message.text()));
});
afterEach(async (t) => {
  if (!t.passed)
    t.diagnostic(
      `${page.url()}: ${(await page.getByRole("main").innerText()).replace(/\s+/g, " ").slice(0, 1_500)}`,
    );
  await page.close();
  assert.deepEqual(browserErrors, []);
});

const open = (path, from = START) =>
  page.goto(`${node.url}/${path}${path.includes("?") ? "&" : "?"}${rangeFrom(from)}`);
const link = (name, within = page) => within.getByRole("link", { name, exact: typeof name === "string" });
const table = (name) => page.getByRole("table", { name, exact: true });
const region = (name) => page.getByRole("region", { name, exact: true });
const details = () => page.getByRole("complementary", { name: "Details" });
const visit = (name) => link(name, page.getByRole("navigation", { name: "Pages" })).click();
const heading = (name) => page.getByRole("heading", { name, exact: true }).waitFor();
/** Waits for a list with this many rows below its header. */
const lists = (name, count) =>
  table(name)
    .and(page.locator(`[aria-rowcount="${count + 1}"]`))
    .waitFor();

async function exceptions(filter) {
  await open(`errors?filter=${encodeURIComponent(filter)}`);
  await table("Exceptions").waitFor();
  const rows = await table("Exceptions").locator("tbody tr").all();
  const summary = async (row) =>
    `${(await row.locator("th").innerText()).split(" ")[0]} ${await row.locator("td").nth(2).innerText()}`;
  return (await Promise.all(rows.map(summary))).sort();
}

test("Errors has every exception of every span, counts each, and searches them", async () => {
  const all = ["CacheMiss 1", "OutOfStock 1", "PriceError 1", "RetryError 5"];
  assert.deepEqual(await exceptions(""), all);
  assert.deepEqual(await exceptions("level=warn"), all);
  for (const filter of ["OutOfStock", '"sold out"', "exception~OutOfStock"]) {
    assert.deepEqual(await exceptions(filter), ["OutOfStock 1"], filter);
  }
});

test("an exception leads to the span that threw it, whose links lead to rows", async () => {
  await open("errors");
  await link(/^OutOfStock/).click();
  await link("Trace", region("OutOfStock")).click();
  await details().getByRole("heading", { name: "OutOfStock: sku 77 is sold out" }).waitFor();
  await region("Exceptions").getByText("at reserve (stock.js:4:2)").first().waitFor();
  const marked = page.getByRole("treegrid").getByRole("row", { name: "exception" });
  assert.match(await marked.innerText(), /reserve/);
  // It runs beside a longer sibling.
  assert.match(await details().innerText(), /Duration\s+90 ms\s+Self time\s+90 ms/);
  await link("Log lines of the trace").waitFor();
  await link("Logs", details()).click();
  await link("Remove service=shop from the filter").waitFor();
  await link(/Back to the span/).click();
  await link("Similar spans").click();
  await lists("Spans", 1);
});

test("asynchronous work is part of its trace", async () => {
  await open(`trace/${ASYNCHRONOUS}?view=summary`);
  const bar = page.getByRole("list", { name: "Critical path time by service" });
  assert.equal(
    (await bar.innerText()).replace(/\s+/g, " "),
    "worker 4 s 80 % between spans 900 ms 18 % shop 100 ms 2 %",
  );
  await table("Operations")
    .getByRole("row", { name: /^worker .* 4 s/ })
    .waitFor();
});

test("a link with a count opens that many rows", async () => {
  for (const [path, name, list, count] of [
    ["errors", /^GET \/charge/, "Requests", 7],
    ["requests?filter=status=error", /^HTTP /, "Requests", 35],
    ["requests?filter=code=404&facets=service", /^pay /, "Requests", 4],
    ["logs?view=patterns", /logged in/, "Logs", 20],
  ]) {
    await open(path);
    const counted = link(name).and(page.locator("[data-count]"));
    assert.equal(await counted.getAttribute("data-count"), `${count}`, path);
    await counted.click();
    await lists(list, count);
  }
});

test("the slowest requests are found among similar ones", async () => {
  await open("requests?filter=server=pay");
  await link("Slowest 38 %").click();
  await lists("Requests", 115);
});

test("a selection survives a change of language or page, or is listed as dropped", async () => {
  await open("logs?view=patterns");
  await link(/logged in/).click();
  await link("LogQL").click();
  await heading("20 lines");
  await link("Filter").click();
  await lists("Logs", 20);
  await visit("Profiles");
  await page
    .getByText(/^Not applied to this page: the filter service=auth .*, the pattern .*logged in\.$/)
    .waitFor();
  await open("requests?filter=server=pay&box=-_errors");
  await lists("Requests", 34);
  await link("TraceQL").click();
  await heading("34 traces");
  await open("traceql?signal=requests&filter=status=ok code=404");
  await page.getByText("Nothing matches").waitFor();
  await open("services?filter=code=404");
  await link("pay").click();
  await heading("pay");
  await link("Remove code=404 from the filter").waitFor();
});

test("pasted log text is searched", async () => {
  await open("logs?filter=12:00:05,123");
  await lists("Logs", 1);
  await open("logs?filter=user=alice3");
  await link("Search for this text").click();
  await lists("Logs", 1);
});

test("a list that spans days has dates", async () => {
  await page.goto(`${node.url}/logs?last=3d`);
  const day = new Date((START - 86_400) * 1_000).toLocaleDateString("sv-SE");
  const text = await table("Logs").getByRole("row", { name: "a day earlier" }).innerText();
  assert.ok(text.trim().startsWith(`${day} `), text);
});

test("a later page leads back to the one before it", async () => {
  await open("spans?filter=service=store");
  const starts = [];
  for (const count of [200, 50]) {
    await link("Older").click();
    starts.push(new URL(page.url()).searchParams.get("start"));
    await page.locator("[aria-busy=true]").first().waitFor({ state: "detached" });
    await lists("Spans", count);
  }
  await link("Previous page").click();
  assert.equal(new URL(page.url()).searchParams.get("start"), starts[0]);
});

test("a download's status is that of its list, and only usable fields are suggested", async () => {
  await open("spans?filter=service=worker");
  await page.getByText("Download").click();
  await page.getByRole("button", { name: "CSV" }).click();
  await page.getByText("Saved 1 row.").waitFor();
  await link("Remove service=worker from the filter").click();
  await page.getByText("Saved 1 row.").waitFor({ state: "detached" });
  await link("Groups").click();
  await page.getByLabel("Add a field").focus();
  const offered = (name) => page.locator(`option[value="${name}"]`);
  await offered("endpoint").waitFor({ state: "attached" });
  assert.equal(await offered("client").count(), 0);
});

test("a paused tail stays as it is, and names a client by its own observation", async () => {
  const seen = (req_tcp_seq, observation_point, from) => ({
    ...{ time: Date.now() * 1_000, duration_us: 9, client: "10.0.0.1:4000", server: "10.0.0.2:80" },
    ...{ req_tcp_seq, request_id: 0, observation_point, from, to: "pay", status: "normal", code: 200 },
    ...{ protocol: "HTTP", request_type: "GET", endpoint: "/", resource: "/", exception: "" },
  });
  let streams = 0;
  await page.route("**/v1/observe?*", (route) => {
    streams += 1;
    const lines = [seen(streams, "s-p", "host-a"), seen(streams, "c-p", "shopper")];
    return route.fulfill({ body: lines.map((one) => `${JSON.stringify(one)}\n`).join("") });
  });
  await page.goto(`${node.url}/requests?view=live`);
  await link("shopper", table("Requests")).first().waitFor();
  await page.getByRole("button", { name: "Live" }).click();
  const [rows, paused] = [await table("Requests").getAttribute("aria-rowcount"), streams];
  await waitFor(async () => streams > paused + 1);
  assert.equal(await table("Requests").getAttribute("aria-rowcount"), rows);
  await page.getByRole("button", { name: "Paused" }).click();
  await link("shopper", table("Requests")).nth(2).waitFor();
});

test("a pure client is found, and has its outbound requests on the map", async () => {
  await open("map?selected=shopper");
  await page.getByRole("img", { name: /^Requests per second.*outbound/ }).waitFor();
  await page.keyboard.press("Control+k");
  await page.keyboard.type("hopper");
  await page
    .getByRole("option", { name: /shopper/ })
    .filter({ hasText: "Service" })
    .click();
  await page.getByRole("heading", { level: 1, name: "shopper" }).waitFor();
});

test("a rare endpoint is sorted with the others, and a long name hides no column", async () => {
  await open("service/store?endpoint-sort=-p95");
  assert.match(await table("Endpoints").getByRole("rowheader").first().innerText(), /\/rare/);
  await visit("Services");
  await link(/^long-name/, table("Services")).waitFor();
  const { x, width } = await page.getByRole("columnheader", { name: "Callers" }).boundingBox();
  assert.ok(x + width <= 1280, `${x + width}`);
});

test("a reversed time range says why it cannot be applied", async () => {
  await open("logs");
  await page.getByLabel(/^Time: /).click();
  await page.getByLabel("To", { exact: true }).fill("2020-01-01T00:00:01");
  await page.getByText("The end must be after the start.").waitFor();
});

test("millions of requests are drawn from histograms, and facets count the latest", async () => {
  await open("requests", LARGE_START);
  await page.getByText("± 9 %, without probes").waitFor();
  await page.getByRole("img", { name: /^Latency of 5 M requests/ }).waitFor();
  await page.getByText(/^Counted from/).waitFor();
  assert.equal(await page.locator("[data-count]").count(), 0);
  await link("Count all").click();
  await page
    .locator(`[data-count="${LARGE_SPANS * SAMPLE_RATE}"]`)
    .first()
    .waitFor();
  await visit("Errors");
  await page.getByText("from metrics, without probes").waitFor();
  await table("Failed requests")
    .getByRole("row", { name: /\/feed .* 50 k/ })
    .waitFor();
});

test("a heat map of the range's end says so, and offers the rest", async () => {
  // That takes millions of stored rows.
  await page.route("**/v1/explore/chart", async (route) => {
    const json = await (await route.fetch()).json();
    const part = route.request().postDataJSON().limit_scan ? { part_seconds: 300 } : {};
    return route.fulfill({ json: { ...json, ...part } });
  });
  await open("requests?filter=charge");
  await page.getByText(/^Counted from/).waitFor();
  await link("Read the whole range").click();
  await page.getByText(/^Only the last/).waitFor({ state: "detached" });
  await link("pay 301", region("Server")).waitFor();
});

test("a comparison of profiles shows a regression, and accounts for the time with samples", async () => {
  // Only agents send profiles. The node's tests have its figures for such samples.
  const profile = (samples) => {
    const own = Object.values(samples).map((count) => count * 10_101);
    const all = own.reduce((sum, time) => sum + time, 0);
    const nodes = [[0, -1, 0, all], ...own.map((time, at) => [at + 1, 0, time, time])];
    const values = nodes.map((one) => one.slice(2));
    const functions = ["catalog", ...Object.keys(samples)];
    return { DATA: { functions, node_values: { values: nodes }, function_values: { values }, hints: [] } };
  };
  let baseline = { serve: 95 };
  await page.route("**/ProfileTracing", (route) => {
    const isNow = route.request().postDataJSON().time_start === START;
    return route.fulfill({ json: profile(isNow ? { serve: 800, rare: 20, backtrack: 820 } : baseline) });
  });
  await page.route("**/v1/explore/profiles", async (route) => {
    // The real node must accept the request.
    assert.equal((await (await route.fetch()).json()).seconds, 0);
    const [threads, seconds] = route.request().postDataJSON().from === START ? [0.028, 600] : [0.014, 70];
    return route.fulfill({ json: { rows: [{ threads }], seconds, notes: [] } });
  });
  await open("profiles/catalog?before=same");
  await page.getByText(/1\.4 % before \(in the 1 min 10 s with samples\),\s+2\.8 % now\./).waitFor();
  await table("Functions")
    .getByRole("row", { name: /^backtrack .* \+50 %/ })
    .waitFor();
  await table("Functions")
    .getByRole("row", { name: /^rare .* –$/ })
    .waitFor();
  baseline = {};
  await page.reload();
  await page.getByText(/^No profile for/).waitFor();
  await table("Functions").getByRole("columnheader", { name: "Total time" }).waitFor();
});

/**
 * End-to-end tests in a real browser, against a real node with the demo shop. One test starts its own
 * node (METAFLOW_PROGRAM) in order to kill it.
 *
 *     METAFLOW_URL=http://127.0.0.1:20416 node --test tests/browser.test.js
 */

import assert from "node:assert/strict";
import { after, afterEach, before, beforeEach, test } from "node:test";

import AxeBuilder from "@axe-core/playwright";

import { launchBrowser, startNode, waitFor } from "./support.js";

const url = process.env.METAFLOW_URL ?? "http://127.0.0.1:20416";
const PAGES = [
  "services",
  "map",
  "service/nginx",
  "service/nginx?tab=instances",
  "service/nginx?tab=dependencies",
  "service/nginx?tab=network",
  "service/nginx?tab=logs",
  "requests",
  "requests?view=groups",
  "spans",
  "errors",
  "logs",
  "logs?view=patterns",
  "explore?query=process_memory_usage_bytes",
  "hosts",
  "databases",
  "network",
  "dashboards/metaflow-service?var-service=nginx",
  "profiles",
  "profiles/checkout",
  "alerts",
  "alerts/rules",
  "console",
  "add-data",
  "cluster",
  "cluster/agents",
  "cluster/groups/default",
];

let browser;
let context;
let page;
/** Script errors and Content Security Policy violations. */
let browserErrors;

before(async () => {
  browser = await launchBrowser();
});
after(() => browser.close());

beforeEach(async () => {
  context = await browser.newContext({ viewport: { width: 1400, height: 900 } });
  page = await context.newPage();
  browserErrors = [];
  page.on("pageerror", (error) => browserErrors.push(`${error}`));
  page.on("console", (message) => message.type() === "error" && browserErrors.push(message.text()));
  page.on("request", (request) => request.url().startsWith(url) || browserErrors.push(request.url()));
});
afterEach(async () => {
  await context.close();
  assert.deepEqual(browserErrors, []);
});

/** Waits until a query returns a row, and returns its first value. */
async function firstValue(sql) {
  let value;
  await waitFor(async () => {
    const answer = await fetch(`${url}/v1/query/`, { method: "POST", body: new URLSearchParams({ sql }) });
    return (value = (await answer.json()).result.values[0]?.[0]);
  }, 120);
  return value;
}

/** Returns the path of the trace of an order that is old enough for its logs and profile to be stored. */
async function trace() {
  return `trace/${await firstValue(`SELECT _id FROM l7_flow_log WHERE time > now() - 900 AND time < now() - 15
    AND auto_service_1 = 'checkout' AND observation_point = 's-p' AND response_code = 201
    ORDER BY start_time DESC LIMIT 1`)}`;
}

async function allPages() {
  const host = await firstValue("SELECT host FROM samples WHERE metric = 'system_uptime_seconds' LIMIT 1");
  return [...PAGES, `hosts/${encodeURIComponent(host)}?process=nginx`, await trace()];
}

const link = (name) => page.getByRole("link", { name, exact: true });
const tab = (name) => page.getByRole("navigation", { name: /^Details of/ }).getByRole("link", { name });
const heading = (name) => page.getByRole("heading", { level: 1, name, exact: true });

test("navigates from the service list to a service and back, keeping the filter", async () => {
  await page.goto(url);
  // Pausing after a space must not remove the space.
  await page.getByRole("searchbox").pressSequentially("ngi ");
  await page.waitForURL(/filter=ngi/);
  assert.equal(await page.getByRole("searchbox").inputValue(), "ngi ");
  await link("redis-server").first().waitFor({ state: "detached" });
  await link("nginx").first().click();
  await heading("nginx").waitFor();
  assert.match(page.url(), /\/service\/nginx/);
  await page.getByRole("img", { name: /Requests per second.*latest/ }).waitFor();
  await page.goBack();
  await heading("Services").waitFor();
  assert.equal(await page.getByRole("searchbox").inputValue(), "ngi");
  await page.reload();
  await link("nginx").first().waitFor();
});

test("a service's page queries only its open tab, and charts pending requests if any", async () => {
  const sent = [];
  const count = (text) => sent.filter((address) => address.includes(text)).length;
  let hasPending = false;
  await page.route("**/v1/service/**", async (route) => {
    sent.push(route.request().url());
    if (!hasPending || !sent.at(-1).includes("/traffic?")) return route.continue();
    // No request of the shop waits that long.
    const json = await (await route.fetch()).json();
    return route.fulfill({
      json: { ...json, pending: json.points.map(({ time }) => ({ time, pending: 1 })) },
    });
  });
  await page.goto(`${url}/service/nginx`);
  await page.getByRole("table", { name: "Endpoints" }).waitFor();
  await waitFor(async () => count("by=endpoint") >= 2, 120);
  assert.deepEqual(["/network?", "by=callee"].map(count), [0, 0]);
  await tab("Network").click();
  await page.getByText("New connections").waitFor();
  const endpoints = count("by=endpoint");
  await waitFor(async () => count("/network?") >= 2, 120);
  assert.equal(count("by=endpoint"), endpoints);
  assert.equal(await page.getByRole("img", { name: /Pending requests/ }).count(), 0);
  hasPending = true;
  await page.getByRole("img", { name: /Pending requests/ }).waitFor({ timeout: 60_000 });
  hasPending = false;
  // A fixed range is not refreshed.
  const [from, to] = [Date.now() - 900_000, Date.now()].map((it) => new Date(it).toISOString());
  await page.goto(`${url}/service/nginx?from=${from}&to=${to}`);
  await page.getByRole("img", { name: /Requests per second/ }).waitFor();
  const charts = count("/traffic?");
  await tab("Network").click();
  await page.getByText("New connections").waitFor();
  assert.equal(count("/traffic?"), charts);
});

test("a chain of calls is followed on one tab, which Back and a reload keep", async () => {
  const peer = (table, name) => page.getByRole("table", { name: table }).getByRole("link", { name });
  // A pure client has no endpoints.
  await page.goto(`${url}/service/shopper`);
  await peer("Callees", "nginx").click();
  await heading("nginx").waitFor();
  await peer("Callers", "shopper").waitFor();
  await page.getByRole("img", { name: /^Latency for callers.*p95/ }).waitFor();
  await tab("Latest logs").click();
  await page.getByRole("table", { name: "Logs" }).waitFor();
  await page.goBack();
  await page.reload();
  await peer("Callees", "catalog").waitFor();
  await page.goto(`${url}/service/nginx?tab=constructor`);
  await page.getByRole("table", { name: "Endpoints" }).waitFor();
});

test("opens a process's profile and zooms into the flame graph", async () => {
  await page.goto(`${url}/profiles`);
  await link("checkout").click();
  await heading("checkout").waitFor();
  const flame = page.getByRole("application", { name: /Flame graph of checkout/ });
  await flame.focus();
  for (const key of ["ArrowDown", "ArrowDown", "Enter"]) await page.keyboard.press(key);
  await page.waitForURL(/at=/);
  await page.reload();
  await link("Show all").click();
  await page.getByRole("searchbox", { name: "Find functions" }).fill("[k]");
  await page.getByText(/ % of the time$/).waitFor();
  assert.match(page.url(), /find=/);
  assert.doesNotMatch(page.url(), /at=/);
});

test("a query is completed, run, and restored by Back", async () => {
  await page.goto(`${url}/console`);
  const editor = page.getByRole("textbox", { name: "SQL" });
  await editor.click();
  await page.keyboard.type("SELECT ho");
  await page.getByRole("option", { name: /^host machine/ }).waitFor();
  await page.keyboard.press("Escape");
  await page.keyboard.type("st, Sum(request) AS requests FROM application.1s GROUP BY host");
  await page.keyboard.press("Escape");
  await page.keyboard.press("Control+Enter");
  await page.getByText(/^\d+ rows?$/).waitFor();
  assert.match(page.url(), /\/console\?sql=SELECT\+host/);
  await page.getByRole("link", { name: "Metrics of device" }).click();
  await page.getByRole("cell", { name: "bytes read or received" }).waitFor();
  await page.goBack();
  await page.getByRole("columnheader", { name: "requests" }).waitFor();
  assert.match(await editor.innerText(), /^SELECT host/);
});

test("an invalid query is underlined at the error position", async () => {
  await page.goto(`${url}/console?sql=${encodeURIComponent("SELECT host\nFROM nothing")}`);
  await page.getByRole("alert").getByText("Line 2, column 6").waitFor();
  assert.equal(await page.locator(".cm-wrong").innerText(), "nothing");
  browserErrors = browserErrors.filter((text) => !text.includes("400"));
});

test("navigates to an agent and its group, where changes require confirmation", async () => {
  await page.goto(`${url}/cluster`);
  await page.getByText("Checked at").waitFor();
  const parts = page.getByRole("navigation", { name: "Cluster sections" });
  await parts.getByRole("link", { name: "Agents" }).click();
  await page.getByRole("rowheader").getByRole("link").first().click();
  await link("All agents").waitFor();
  await link("default").click();
  await page.getByRole("button", { name: "Stop capturing" }).click();
  const dialog = page.getByRole("dialog", { name: "Stop capturing" });
  await dialog.getByText(/agents? will be reconfigured/).waitFor();
  await dialog.getByRole("button", { name: "Cancel" }).click();
  await page.getByRole("button", { name: "Stop capturing" }).waitFor();
});

test("a rule is applied, and its alert is silenced", async () => {
  const submit = (name) => page.getByRole("dialog").getByRole("button", { name }).click();
  const rule = (expr) => `groups: [{name: browser, rules: [{alert: Always, expr: "${expr}"}]}]`;
  await page.goto(`${url}/alerts/rules`);
  await page.getByRole("button", { name: "Apply rule file" }).click();
  await page.getByRole("textbox", { name: "A rule file" }).fill(rule("vector(1)"));
  await submit("Apply rule file");
  await submit("Close");
  await page.getByRole("link", { name: "Current" }).click();
  const alert = page.getByRole("listitem").filter({ hasText: "Always" });
  await alert.getByRole("button", { name: "Silence" }).click();
  await submit("Silence");
  await alert.getByRole("link", { name: "Silenced" }).click();
  await page.getByRole("button", { name: "End" }).click();
  await submit("End");
  await page.getByRole("link", { name: "Rules" }).click();
  await page.getByRole("button", { name: "Remove group" }).click();
  await submit("Remove group");
  await page.getByText("Always").waitFor({ state: "detached" });
});

test("the time range carries over between pages", async () => {
  await page.goto(`${url}/services`);
  await page.getByLabel("Time: Last 15m").click();
  await link("1h").click();
  await link("Map").click();
  await heading("Map").waitFor();
  assert.match(page.url(), /\/map\?last=1h/);
});

test("dragging on a chart sets the page's time range", async () => {
  await page.goto(`${url}/service/nginx`);
  const chart = page.getByRole("img", { name: /Requests per second/ });
  await chart.locator("canvas").waitFor();
  const { x, y, width } = await chart.boundingBox();
  await page.mouse.move(x + width * 0.5, y + 60);
  await page.mouse.down();
  await page.mouse.move(x + width * 0.75, y + 60, { steps: 4 });
  await page.mouse.up();
  await page.waitForURL(/from=.*&to=/);
  await page.getByRole("link", { name: "Now" }).click();
  await page.getByLabel("Time: Last 15m").waitFor();
});

test("clicking a service on the map opens its side panel", async () => {
  await page.goto(`${url}/map`);
  await page.getByRole("link", { name: /^nginx / }).click();
  const beside = page.getByRole("complementary", { name: "nginx" });
  await beside.getByText("Callers").waitFor();
  await beside.getByRole("link", { name: "Service details" }).click();
  await heading("nginx").waitFor();
});

test("navigates from a request to its trace and span details, and back", async () => {
  await page.goto(`${url}/service/nginx`);
  await page.getByLabel("More about nginx").getByRole("link", { name: "Requests" }).click();
  await heading("Requests").waitFor();
  await page.getByRole("link", { name: "Remove server=nginx from the filter" }).waitFor();
  const first = page.getByRole("table", { name: "Requests" }).getByRole("link", { name: /GET/ }).first();
  const [request] = (await first.innerText()).match(/GET .*/);
  await first.click();
  await link("Open trace").click();
  await heading(request).waitFor();
  const steps = page.getByRole("treegrid");
  await steps.getByRole("link", { name: request }).first().click();
  await page.getByRole("complementary", { name: "Details" }).getByText("Observation points").waitFor();
  assert.match(page.url(), /\/trace\/\d+-\d+-.*span=/);
  await page.goBack();
  await page.goBack();
  await heading("Requests").waitFor();
});

test("one click leads from a span to its logs, metrics and profile, and one leads back", async () => {
  await page.goto(`${url}/${await trace()}`, { waitUntil: "networkidle" });
  const links = page.getByRole("navigation", { name: "At the time of this span" });
  for (const [name, evidence] of [
    ["Logs", page.getByRole("link", { name: /ordered product/ })],
    ["Metrics", page.getByRole("group", { name: "Process checkout" }).getByRole("img", { name: /^Memory/ })],
    ["Profile", page.getByRole("application", { name: /Flame graph of checkout/ })],
  ]) {
    await links.getByRole("link", { name }).click();
    await evidence.first().waitFor();
    assert.match(page.url(), /from=.*&to=/);
    await page.getByRole("link", { name: "Back to the span" }).click();
    await page.getByRole("heading", { level: 2, name: "checkout" }).waitFor();
  }
  await page
    .getByRole("list", { name: "Critical path time by service" })
    .getByText("network and client")
    .waitFor();
});

test("a service's page shows its health and the cause", async () => {
  const summary = "catalog has been slow since 19:03.";
  const findings = [{ summary, service: "catalog", state: "slow", affected: [], evidence: [] }];
  const json = { time: 0, findings, services: [{ service: "catalog", state: "slow" }], notes: [] };
  await page.route(/\/v1\/diagnosis\?.*service=catalog/, (route) => route.fulfill({ json }));
  await page.goto(`${url}/service/catalog`);
  await page.getByRole("status", { name: "Health" }).getByText("slow").waitFor();
  await page.getByRole("heading", { name: summary }).waitFor();
});

test("a service's instances are told apart", async () => {
  await page.goto(`${url}/service/catalog`);
  await tab("Instances").click();
  const instances = page.getByRole("table", { name: "Instances" }).getByRole("rowheader").getByRole("link");
  await instances.nth(1).waitFor();
  const [, port] = (await instances.first().innerText()).split(":");
  await page.getByRole("img", { name: /^Latency.*p99/ }).waitFor();
  await page.getByRole("img", { name: /^Memory.*catalog/ }).waitFor();
  await page
    .getByRole("table", { name: "Instances" })
    .getByRole("link", { name: `:${port}` })
    .click();
  await page.getByRole("link", { name: `Remove port=${port} from the filter` }).waitFor();
  await page.getByRole("table", { name: "Requests" }).waitFor();
});

test("the filter completes tags and values, takes a clicked value, and carries over", async () => {
  await page.goto(`${url}/requests?filter=code%3D4xx`);
  await page.getByRole("searchbox").click();
  await page.keyboard.type(" serve");
  await page.getByRole("option", { name: "server called service" }).click();
  await page.getByRole("option", { name: "catalog" }).waitFor();
  await page.keyboard.type("cata");
  await page.getByRole("option", { name: "nginx" }).waitFor({ state: "detached" });
  await page.getByRole("option", { name: "catalog" }).waitFor();
  for (const key of ["ArrowDown", "Enter"]) await page.keyboard.press(key);
  await page
    .getByRole("table", { name: "Requests" })
    .getByRole("link", { name: "404", exact: true })
    .first()
    .click();
  assert.equal(new URL(page.url()).searchParams.get("filter"), "code=4xx server=catalog code=404");
  await link("Services").click();
  await page.getByRole("row", { name: /catalog.*100 %/ }).waitFor();
  await link("Logs").click();
  await page.getByText("Ignoring code=4xx: does not apply to logs.").waitFor();
});

test("logs are searched, grouped into patterns and followed", async () => {
  await page.goto(`${url}/logs?filter=ordered`);
  await page.getByRole("img", { name: /^Log volume.*others: total [1-9]/ }).waitFor();
  await link("Patterns").click();
  await link("customer * ordered product * for *").click();
  await page.getByRole("link", { name: "Clear the pattern" }).waitFor();
  await link("Live tail").click();
  const lines = page.getByRole("table", { name: "Logs" });
  await lines
    .getByRole("link", { name: /ordered/ })
    .first()
    .click();
  await page.getByRole("button", { name: /\d+ new/ }).waitFor();
  await link("Open trace").click();
  await page.getByRole("treegrid").waitFor();
});

test("a trace that was not found shows once it is stored, or in a longer range", async () => {
  const path = await trace();
  for (const isRecent of [true, false]) {
    const json = { DATA: { tracing: [], truncated: false } };
    await page.route("**/L7FlowTracing", (route) => route.fulfill({ json }));
    await page.goto(`${url}/${path}${isRecent ? "" : "?from=2020-01-01T00:00:00Z&to=2020-01-01T00:10:00Z"}`);
    await page.getByText("not found in this time range").waitFor();
    assert.equal(await page.getByText("Still looking").isVisible(), isRecent);
    await page.unroute("**/L7FlowTracing");
    if (!isRecent) await page.getByRole("main").getByRole("link", { name: "1h", exact: true }).click();
    await page.getByRole("treegrid").waitFor();
  }
});

test("paging and surrounding lines miss none of many lines with one time", async () => {
  const app = `burst${Date.now()}`;
  const time = `${Date.now() - 5_000}000000`;
  const values = Array.from({ length: 500 }, (_, at) => [time, `{"line":${at}}`]);
  const body = JSON.stringify({ streams: [{ stream: { app, host: "elsewhere" }, values }] });
  const headers = { "Content-Type": "application/json" };
  assert.ok((await fetch(`${url}/loki/api/v1/push`, { method: "POST", headers, body })).ok);
  await firstValue(`SELECT count() FROM logs WHERE label.app = '${app}'`);
  const line = (at) => page.getByRole("link", { name: `{"line":${at}}` });
  await page.goto(`${url}/logs?filter=label.app=${app}&view=patterns`);
  await page
    .getByRole("table", { name: "Patterns" })
    .getByRole("link", { name: /"line"/ })
    .click();
  for (const first of [299, 99]) {
    await link("Older").click();
    await line(first).waitFor();
  }
  await page.goto(`${url}/logs?filter=label.app=${app} body.line=150`);
  await line(150).click();
  await link("Surrounding lines").click();
  // Only the visible rows are rendered.
  await page.setViewportSize({ width: 1400, height: 7_000 });
  await Promise.all([51, 250].map((at) => line(at).waitFor()));
});

test("exceptions are grouped, with their stack trace", async () => {
  const frames = [{ filename: "prices.js", function: "convert", lineno: 7, in_app: true }];
  const type = `Currency${Date.now()}Error`;
  for (const value of ["no rate for CHF", "no rate for NOK"]) {
    const exception = { values: [{ type, value, stacktrace: { frames } }] };
    const event = { timestamp: Date.now() / 1000, release: "web@1", exception };
    const body = [{}, { type: "event" }, event].map((line) => JSON.stringify(line)).join("\n");
    assert.ok((await fetch(`${url}/api/1/envelope/`, { method: "POST", body })).ok);
  }
  await firstValue(`SELECT Count(row) AS n FROM logs WHERE body LIKE '${type}%' HAVING n = 2`);
  await page.goto(`${url}/errors`);
  await page
    .getByRole("table", { name: "Failed requests" })
    .getByRole("link", { name: "404" })
    .first()
    .waitFor();
  const group = page.getByRole("row", { name: type });
  await group.getByRole("cell", { name: "2", exact: true }).waitFor();
  await group.getByRole("link", { name: type }).click();
  await page
    .getByRole("region", { name: type })
    .getByText(/convert/)
    .waitFor();
});

test("metrics are browsed, and PromQL is completed and run", async () => {
  await page.goto(`${url}/explore?find=views`);
  await link("catalog_product_views_total").click();
  await page.getByRole("table", { name: "Series" }).getByTitle("Filter by this value").first().click();
  await page.waitForURL(/category/);
  await page.getByRole("textbox", { name: "PromQL" }).fill("");
  await page.keyboard.type("system_cpu_logi");
  await page.getByRole("option", { name: /system_cpu_logical_count/ }).click();
  await page.getByRole("button", { name: "Run" }).click();
  await page.getByRole("heading", { name: "1 series" }).waitFor();
  await page.goto(`${url}/explore?query=sum(`);
  await page.getByRole("alert").waitFor();
  browserErrors = browserErrors.filter((text) => !text.includes("400"));
});

test("a host leads to its processes", async () => {
  await page.goto(`${url}/hosts`);
  await page.getByRole("table", { name: "Hosts" }).getByRole("rowheader").getByRole("link").click();
  await page.getByRole("img", { name: /^Memory.*used/ }).waitFor();
  const node = page.getByRole("table", { name: "Processes" }).getByRole("row", { name: /^metaflow / });
  assert.match(await node.innerText(), /\d [MG]i?B\s+[1-9]/, "its peak memory and its processes");
  await page
    .getByRole("table", { name: "Processes" })
    .getByRole("rowheader")
    .getByRole("link")
    .first()
    .click();
  await page.getByRole("heading", { name: /^Process / }).waitFor();
});

test("a silent agent is reported on pages with recent data", async () => {
  const agents = [{ host: "db-1", machine_id: "1", status: "silent", silent_seconds: 480 }];
  await page.route(/agents\?status=silent/, (route) => route.fulfill({ json: { agents } }));
  await page.goto(`${url}/map`);
  await page.getByText("No data from db-1 for 8 min.").waitFor();
  await page.getByRole("button", { name: "Stale" }).waitFor();
});

test("copying works without the clipboard API, as on plain HTTP", async () => {
  await context.grantPermissions(["clipboard-read"]);
  await page.goto(`${url}/console?sql=SHOW+TABLES`);
  await page.evaluate(() => (navigator.clipboard.writeText = undefined));
  await page.getByRole("button", { name: "Copy link" }).click();
  await page.getByRole("button", { name: "Copied" }).waitFor();
  assert.equal(await page.evaluate(() => navigator.clipboard.readText()), page.url());
});

test("Back restores the scroll position in a long list", async () => {
  await page.goto(`${url}/requests`);
  const requests = page.getByRole("table", { name: "Requests" }).getByRole("link", { name: "Trace" });
  await requests.first().waitFor();
  await page.mouse.move(700, 600);
  await page.mouse.wheel(0, 3_000);
  await page.waitForFunction(() => scrollY === 3_000);
  await requests.nth(15).click();
  await page.getByRole("treegrid").waitFor();
  assert.equal(await page.evaluate(() => scrollY), 0);
  await page.goBack();
  await page.waitForFunction(() => scrollY === 3_000);
});

test("a permalink works in another time zone and with a skewed clock", async () => {
  await page.goto(`${url}/service/nginx?last=5m&tab=dependencies`);
  await page.getByLabel("Time: Last 5m").click();
  await context.grantPermissions(["clipboard-read", "clipboard-write"]);
  await page.getByRole("button", { name: "Copy permalink" }).click();
  await page.getByRole("button", { name: "Copied" }).waitFor();
  const copied = await page.evaluate(() => navigator.clipboard.readText());
  assert.match(copied, /from=.*Z&to=.*Z/);

  const other = await browser.newContext({ timezoneId: "Asia/Kolkata" });
  await other.addInitScript(() => {
    const now = Date.now;
    Date.now = () => now() + 2 * 3_600_000;
  });
  const theirs = await other.newPage();
  // A three-hour range reads the minute table and refreshes once a minute, so wait until that table has data.
  const sql = "SELECT Sum(request) FROM `application_map.1m` WHERE auto_service_0 = 'shopper'";
  await waitFor(async () => {
    const answer = await fetch(`${url}/v1/query/`, { method: "POST", body: new URLSearchParams({ sql }) });
    return (await answer.json()).result.values[0][0] > 0;
  }, 120);
  for (const address of [copied, `${url}/service/nginx?last=3h&tab=dependencies`]) {
    await theirs.goto(address);
    await theirs.getByRole("table", { name: "Callers" }).getByRole("link", { name: "shopper" }).waitFor();
    await theirs.getByRole("img", { name: /Requests per second.*latest [1-9]/ }).waitFor();
  }
  await theirs.goto(`${url}/?from=2027-01-01T00:00:00Z&to=2027-01-01T01:00:00Z`);
  await theirs.getByLabel(/^Time: /).click();
  const shows = (time) =>
    waitFor(async () => (await theirs.getByLabel("From").inputValue()).startsWith(`2027-01-01T${time}`), 5);
  await shows("05:30");
  await theirs.getByRole("button", { name: /^Asia\// }).click();
  await shows("00:00");
  await other.close();
});

test("empty states link to another time range", async () => {
  const name = 'a/b "c" 100% 🛒';
  await page.goto(`${url}/service/${encodeURIComponent(name)}?from=2020-01-01T00:00Z&to=2020-01-01T01:00Z`);
  await heading(name).waitFor();
  await page.getByRole("link", { name: "Jump to now" }).click();
  await page.getByLabel("Time: Last 15m").waitFor();
  await page.getByLabel(`More about ${name}`).getByRole("link", { name: "Requests" }).click();
  await page.getByRole("link", { name: "Clear filter" }).click();
  await page.getByRole("table", { name: "Requests" }).waitFor();
});

test("dragging selects a heat map region, and a click clears it", async () => {
  await page.goto(`${url}/requests`);
  const map = await page.getByRole("img", { name: /^Latency of/ }).boundingBox();
  const right = map.x + map.width - 5;
  await page.mouse.move(right - 300, map.y + 40);
  await page.mouse.down();
  await page.mouse.move(right, map.y + 165);
  await page.mouse.up();
  await page.getByRole("heading", { name: "Comparison" }).waitFor();
  assert.match(page.url(), /box=\d+-\d+_/);
  await page.getByRole("link", { name: "Clear selection" }).click();
  await page.getByRole("heading", { name: "Comparison" }).waitFor({ state: "detached" });
});

test("live tail prepends requests and pauses while scrolled down", async () => {
  await page.goto(`${url}/requests?view=live`);
  const table = page.getByRole("table", { name: "Requests" });
  const rows = (count) =>
    page.waitForFunction(
      (least) => document.querySelector("[role=table]")?.getAttribute("aria-rowcount") > least,
      count,
    );
  await rows(40);
  await page.mouse.move(700, 700);
  await page.mouse.wheel(0, 900);
  const fresh = page.getByRole("button", { name: /\d+ new/ });
  const count = await table.getAttribute("aria-rowcount");
  await fresh.waitFor();
  assert.equal(await table.getAttribute("aria-rowcount"), count);
  await fresh.click();
  await fresh.waitFor({ state: "detached" });
  // The row is stored slightly later; the trace page waits for it.
  await table.getByRole("link", { name: /GET/ }).first().click();
  await page.getByRole("treegrid").waitFor();
});

test("a trace with thousands of spans is virtualized and keyboard-navigable", async () => {
  const id = (at) => `${1e15 + at}-1-1-4-1-1-0`;
  const span = (at) => ({
    _id: id(at),
    parent_id: at ? Math.floor((at - 1) / 8) : -1,
    reason: at ? "syscall" : null,
    tap_side: "s-p",
    signal_source: 3,
    auto_service_1: `service-${at % 20}`,
    request_type: "GET",
    request_resource: `/${at}`,
    start_time_us: 1e15 + at * 10,
    end_time_us: 1e15 + 1e6 - at * 10,
  });
  // Parents precede their children, as in real responses.
  const tracing = Array.from({ length: 5_000 }, (_, at) => span(at));
  await page.route("**/L7FlowTracing", (route) =>
    route.fulfill({ json: { DATA: { tracing, truncated: true } } }),
  );
  await page.goto(`${url}/trace/${"ab".repeat(16)}`);
  await page.getByText("may be incomplete").waitFor();
  assert.ok((await page.locator("[role=row]").count()) < 150);
  await page.locator(`[data-span="${id(0)}"]`).focus();
  for (let step = 0; step < 100; step++) await page.keyboard.press("ArrowDown");
  await page.locator(`[data-span="${id(100)}"]:focus`).waitFor();
  await page.keyboard.press("Enter");
  await page.waitForURL((address) => address.searchParams.get("span") === id(100));
});

/** Mocks the list and the map of 2,000 services, a quarter of which call four others each. */
function manyServices() {
  const name = (at) => `team-${at % 40}/service-${at}`;
  const all = Array.from({ length: 2_000 }, (_, at) => ({
    ...{ name: name(at), client: name(at >> 2), server: name(at), protocol: "HTTP", protocols: ["HTTP"] },
    ...{ instances: 1, last_minute: Date.now() / 1_000, callers: [], callers_count: 0, rates: [] },
    figures: {
      requests: 1e6 / (at + 1),
      rate: 1e3 / (at + 1),
      client_errors: 0,
      server_errors: 0,
      timeouts: 0,
    },
  }));
  return { services: all, calls: all, group: "service", groups: ["service"], attributes: [], notes: [] };
}

test("the table and map stay usable with 2,000 services", async () => {
  await page.route(/\/v1\/(services|map)\?/, (route) => route.fulfill({ json: manyServices() }));
  await page.goto(`${url}/services`);
  await page.getByText("100 of 2000").waitFor();
  await page.getByRole("searchbox").fill("service-1");
  await link("Map").click();
  await page.getByText("Showing the top 40 of 2000 services").waitFor();
  await link("Show up to 150").click();
  await page.getByText("Showing the top 150 of 2000 services").waitFor();
  const map = await page.getByRole("group", { name: "Service map" }).boundingBox();
  assert.ok(map.height < 1_200, `${map.height} pixels high`);
});

test("keyboard shortcuts work, except while typing", async () => {
  await page.goto(`${url}/services`);
  await heading("Services").waitFor();
  await page.keyboard.press("g");
  await page.keyboard.press("m");
  await heading("Map").waitFor();
  await page.keyboard.press("/");
  await page.keyboard.type("gs");
  assert.equal(await page.getByRole("searchbox").inputValue(), "gs");
  assert.match(page.url(), /\/map/);
});

test("an invalid term is named", async () => {
  await page.goto(`${url}/services?filter=nonsense%3D1`);
  await page.getByText("Ignoring nonsense=1: there is no such tag").waitFor();
});

test("the page is revalidated by ETag and assets are immutable", async () => {
  const first = await fetch(`${url}/service/nginx`);
  const again = await fetch(`${url}/map`, { headers: { "If-None-Match": first.headers.get("etag") } });
  assert.equal(again.status, 304);
  const [script] = (await first.text()).match(/\/assets\/[^"]+\.js/);
  assert.match((await fetch(url + script)).headers.get("cache-control"), /immutable/);
  assert.match(first.headers.get("content-security-policy"), /^default-src 'self';/);
});

test("reports a node outage and recovers afterward", async () => {
  const node = await startNode();
  try {
    const own = await browser.newPage();
    await own.goto(`${node.url}/services`);
    await own.getByText("No requests in this time range").waitFor();
    await node.kill("SIGKILL");
    await own.getByRole("alert").getByText("The node is unreachable.").waitFor();
    await own.getByText("Showing data from").waitFor();
    await node.start();
    await own.getByRole("alert").waitFor({ state: "detached", timeout: 60_000 });
    await own.close();
  } finally {
    await node.stop();
  }
});

test("no page is wider than a phone", async () => {
  await page.setViewportSize({ width: 390, height: 844 });
  for (const path of await allPages()) {
    await page.goto(`${url}/${path}`, { waitUntil: "networkidle" });
    const width = await page.evaluate(() => document.documentElement.scrollWidth);
    assert.ok(width <= 390, `${path} is ${width} pixels wide`);
  }
});

for (const colorScheme of ["light", "dark"]) {
  test(`all pages pass accessibility checks in the ${colorScheme} theme`, async () => {
    await page.emulateMedia({ colorScheme, reducedMotion: "reduce" });
    for (const path of await allPages()) {
      await page.goto(`${url}/${path}`, { waitUntil: "networkidle" });
      const rules = new AxeBuilder({ page });
      // The dark theme differs only in its colors.
      if (colorScheme === "dark") rules.withRules("color-contrast");
      const { violations } = await rules.analyze();
      const serious = violations.filter(({ impact }) => impact === "serious" || impact === "critical");
      const found = serious.map(({ id, nodes }) => `${path}: ${id}: ${nodes.map((node) => node.html)}`);
      assert.deepEqual(found, []);
    }
  });
}

test("a query in a link from another site runs only after a click", async () => {
  const other = "http://other.test/";
  const body = `<script>location = "${url}/console?sql=SHOW+TABLES"</script>`;
  await page.route(other, (route) => route.fulfill({ contentType: "text/html", body }));
  await page.goto(other, { waitUntil: "commit" });
  await page.getByRole("link", { name: "Open it" }).click();
  await page.getByRole("cell", { name: "l7_flow_log", exact: true }).first().waitFor();
  browserErrors = browserErrors.filter((text) => text !== other && !/40[34]/.test(text));
});

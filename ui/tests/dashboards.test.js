/**
 * Charts, dashboards and alert rules in a real browser, checked against the totals of dashboards.seed.js.
 * It starts its own node (METAFLOW_PROGRAM), and replays captures with the agent beside it.
 */

import assert from "node:assert/strict";
import { execFile } from "node:child_process";
import { readFile } from "node:fs/promises";
import { after, afterEach, before, beforeEach, test } from "node:test";
import { promisify } from "node:util";

import AxeBuilder from "@axe-core/playwright";

import { seed, SLOW_STATEMENT } from "./dashboards.seed.js";
import { rangeFrom } from "./seed.js";
import { launchBrowser, startNode, waitFor } from "./support.js";

let browser, context, page, node, url, start, browserErrors;

const get = async (path) => (await fetch(url + path)).json();

async function post(path, value) {
  const headers = { "Content-Type": "application/json" };
  const response = await fetch(url + path, { method: "POST", headers, body: JSON.stringify(value) });
  assert.ok(response.ok, await response.clone().text());
  return response.json();
}

before(async () => {
  browser = await launchBrowser();
  ({ url } = node = await startNode());
  start = await seed(url);
  const sql = `SELECT Sum(request) FROM application WHERE time >= ${start}`;
  await waitFor(async () => (await post("/v1/query/", { sql })).result.values[0][0] === 1_520, 240);
  await waitFor(async () => (await get("/prometheus/api/v1/query?query=free_slots")).data.result.length);
});
after(async () => {
  await browser?.close();
  await node?.stop();
});

beforeEach(async () => {
  context = await browser.newContext({ viewport: { width: 1400, height: 1000 } });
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

const open = (path, range = rangeFrom(start)) =>
  page.goto(`${url}${path}${path.includes("?") ? "&" : "?"}${range}`);
const link = (name) => page.getByRole("link", { name, exact: true });
const button = (name) => page.getByRole("button", { name, exact: true });
const panel = (name) => page.getByRole("region", { name, exact: true });
const forget = (status) => (browserErrors = browserErrors.filter((text) => !text.includes(`${status}`)));

async function fromMenu(title, entry) {
  await page.getByLabel(`Menu of ${title}`, { exact: true }).click();
  await panel(title).getByText(entry, { exact: true }).click();
}

/** The cells of a table's row by their headings. */
async function row(table, index = 0) {
  const rows = page.getByRole("table", { name: table }).getByRole("row");
  await rows.nth(index + 1).waitFor();
  const [names, cells] = await Promise.all(
    [0, index + 1].map((at) => rows.nth(at).locator("th, td").allInnerTexts()),
  );
  return Object.fromEntries(names.map((name, at) => [name, cells[at].trim()]));
}

const includes = (actual, expected) => assert.deepEqual(actual, { ...actual, ...expected });
const promql = (expr, more) => ({ targets: [{ refId: "A", expr, legendFormat: "{{shard}}", ...more }] });
const store = (model, replaces) =>
  post("/v1/dashboards", { save: { json: JSON.stringify(model), replaces } });

test("a chart draws every series, isolates one, and survives a change of theme", async () => {
  await open("/explore?query=free_slots");
  await page.getByRole("img", { name: "Result. 12 series" }).waitFor();
  await button("s3 0").click();
  await page.getByRole("img", { name: "Result. s3: latest 0" }).waitFor();
  for (const colorScheme of ["dark", "light", "dark"]) {
    await page.emulateMedia({ colorScheme });
    await page.evaluate(() => new Promise(requestAnimationFrame));
  }
  assert.equal(await page.locator("canvas").count(), 1);
});

test("a chart is compared with the previous period, and downloaded", async () => {
  const iso = (seconds) => new Date(seconds * 1_000).toISOString();
  await open("/service/cart", `from=${iso(start + 300)}&to=${iso(start + 590)}`);
  await panel("Latency").getByText("server side").waitFor();
  await fromMenu("Latency", "Compare with the previous period");
  await panel("Latency")
    .getByRole("button", { name: /^p50 [34]\d\d ms \(was (9|10)[.\d]* ms\)/ })
    .waitFor();
  const [download] = await Promise.all([page.waitForEvent("download"), fromMenu("Requests", "Download CSV")]);
  const lines = (await readFile(await download.path(), "utf8")).split("\r\n");
  assert.deepEqual(lines.slice(0, 2), ["time,requests/s", `${iso(start + 300)},1`]);
});

test("a dashboard is built from a chart, and edited", async () => {
  await open("/service/cart");
  await fromMenu("Requests", "Add to dashboard");
  await page.getByLabel("Its title").fill("Cart");
  await button("Add").click();
  await page.getByRole("heading", { name: "Cart", level: 1 }).waitFor();
  await page.getByRole("img", { name: "Requests. requests: latest 1/s" }).waitFor();

  await button("Edit").click();
  await button("Title and variables").click();
  await button("Add variable").click();
  await page.getByLabel("Name").fill("shard");
  await page.getByLabel("Values").fill("label_values(free_slots, shard)");
  await button("Apply").click();
  await button("Add panel").click();
  const form = page.getByRole("dialog");
  await form.getByLabel("Title", { exact: true }).fill("Slots");
  await form.getByLabel("Type").selectOption("Stat");
  await form.getByLabel("Query", { exact: true }).fill('free_slots{shard="$shard"}');
  await button("Apply").click();
  await panel("Slots").getByText("100", { exact: true }).waitFor();
  const { x, y } = await panel("Slots").boundingBox();
  await page.mouse.move(x + 100, y + 15);
  await page.mouse.down();
  await page.mouse.move(x - 490, y + 15, { steps: 12 });
  await page.mouse.up();
  await button("Save").click();
  await button("Edit").waitFor();

  await page.reload();
  await page.getByText("s0", { exact: true }).click();
  await button("s7").click();
  await panel("Slots").getByText("107", { exact: true }).waitFor();
  const { panels } = JSON.parse((await get(`/v1${new URL(page.url()).pathname}`)).json);
  assert.equal(panels.find(({ title }) => title === "Slots").gridPos.x, 0);
});

test("a copy of a bundled dashboard is saved, and one of its panels is added to another", async () => {
  await open("/queues");
  await button("Edit a copy").click();
  await fromMenu("Failures", "Remove");
  await page.getByRole("dialog").getByRole("button", { name: "Remove" }).click();
  await button("Save").click();
  await page.waitForURL(/dashboards\/queues-copy/);
  await page.getByRole("img", { name: "Operations. kafka/mail: latest 0.5/s" }).waitFor();
  assert.equal(await panel("Failures").count(), 0);
  await fromMenu("Operations", "Add to dashboard");
  await button("Add").click();
  await page.getByRole("heading", { name: "My dashboard" }).waitFor();
  await page.getByRole("img", { name: "Operations. kafka/mail: latest 0.5/s" }).waitFor();
  await fromMenu("Operations", "Explore in SQL");
  await page.getByRole("img", { name: /^requests over time\. kafka\/mail/ }).waitFor();
});

test("an edit does not silently replace somebody else's", async () => {
  const { version } = await store({ uid: "shared", title: "Shared" });
  await open("/dashboards/shared");
  await button("Edit").click();
  await button("Add row").click();
  await store({ uid: "shared", title: "Theirs" }, [version]);
  await button("Save").click();
  await page.getByRole("alert").getByText("has been changed").waitFor();
  assert.equal((await get("/v1/dashboards/shared")).title, "Theirs");
  await button("Replace it with my version").click();
  await page.getByText(/^Saved by/).click();
  await page
    .getByRole("link", { name: /^anonymous at/ })
    .nth(1)
    .click();
  await page.getByRole("heading", { name: "Theirs" }).waitFor();
  forget(409);
});

test("versions that two nodes accepted are shown until one is kept", async () => {
  const first = await store({ uid: "split", title: "Left" });
  await store({ uid: "split", title: "Right" }, [first.version]);
  await page.route("**/v1/dashboards/split*", async (route) => {
    const body = await (await route.fetch()).json();
    await route.fulfill({ json: { ...body, current: [...body.current, ...body.history], history: [] } });
  });
  await open("/dashboards/split");
  await page.getByRole("status").getByRole("link").nth(1).click();
  await page.getByRole("heading", { name: "Left" }).waitFor();
  assert.equal(await button("Edit").count(), 0);
  await button("Keep this version").click();
  const sent = page.waitForRequest(
    (request) => request.method() === "POST" && request.url().endsWith("/dashboards"),
  );
  await page.getByRole("dialog").getByRole("button", { name: "Keep this version" }).click();
  const { json, replaces } = (await sent).postDataJSON().save;
  assert.deepEqual([JSON.parse(json).title, replaces], ["Left", ["1.2", "1.1"]]);
  // This node has no such conflict.
  await page.getByRole("alert").waitFor();
  forget(409);
});

test("an import reports errors and what it ignores, draws every panel type, and runs no script", async () => {
  const attack = `<img src=x onerror="document.title='pwned'"><script>document.title='pwned'</script>`;
  const source = (type) => ({ datasource: { type } });
  const sql =
    "SELECT auto_service, Sum(request) AS n FROM application WHERE $__timeFilter AND auto_service = 'cart' GROUP BY 1";
  const links = [{ url: "javascript:document.title='pwned'" }];
  const buckets = "sum by (le) (rate(metaflow_request_duration_seconds_bucket[$__rate_interval]))";
  const panels = Object.entries({
    timeseries: {
      ...promql("free_slots"),
      fieldConfig: { defaults: { custom: { stacking: { mode: "normal" } } } },
    },
    stat: { ...promql("sum(free_slots)"), fieldConfig: { defaults: { unit: attack, decimals: 0, links } } },
    gauge: promql("max(free_slots)"),
    bargauge: promql("topk(2, free_slots)", { instant: true }),
    table: { ...source("metaflow-datasource"), targets: [{ sql }], fieldConfig: { defaults: { links } } },
    heatmap: promql(buckets),
    logs: { ...source("loki"), targets: [{ expr: '{service_name="cart"}' }] },
    text: {
      options: { content: `**Hello** ${attack} [a](javascript:alert(1)) ![b](https://evil.example/b.png)` },
    },
    geomap: {},
    "table-old": {
      ...promql("free_slots"),
      transformations: [{ id: "renameByRegex", options: { regex: "(" } }],
    },
  }).map(([type, more], at) => ({
    type,
    title: type,
    gridPos: { x: (at % 4) * 6, y: at, w: 6, h: 7 },
    ...more,
  }));

  await open("/dashboards");
  await button("Import").click();
  const submit = () => page.getByRole("dialog").getByRole("button", { name: "Import" }).click();
  await page.getByLabel("Or its text").fill('{\n"title": "All",,');
  await submit();
  await page.getByRole("alert").getByText("line 2, column 16").waitFor();
  await page.getByLabel("Or its text").fill(JSON.stringify({ title: "All", panels }));
  await submit();
  await page.getByRole("status").getByText('panels of the type geomap: "geomap"').waitFor();
  await button("Close").click();
  await link("All").click();

  await page.getByRole("img", { name: "timeseries. 12 series" }).waitFor();
  await panel("stat").getByText(`1163 ${attack}`).waitFor();
  await panel("gauge").getByText("111", { exact: true }).waitFor();
  await panel("bargauge").getByText("s10").waitFor();
  assert.deepEqual(await row("table"), { auto_service: "cart", n: "600" });
  await page.getByRole("img", { name: /^heatmap\. [1-9]\d* buckets/ }).waitFor();
  await panel("logs").getByText("<b>out of stock</b>").waitFor();
  await panel("text").locator("strong").waitFor();
  await page.getByRole("alert").getByText("Failed to draw “table-old”").waitFor();
  assert.equal(await page.locator("main :is(script, img, a[href^=javascript])").count(), 0);
  assert.doesNotMatch(await page.title(), /pwned/);
  forget(400);
});

test("the statement with the most total time leads to its requests", async () => {
  await open("/services");
  await link("Databases").click();
  const expected = { Statement: SLOW_STATEMENT, "Total time": "18 s", Calls: "20", "Top callers": "reports" };
  includes(await row("Statements by total time"), expected);
  includes(await row("Statements by total time", 1), { "Total time": "1.2 s", Calls: "600" });
  await link(SLOW_STATEMENT).click();
  await page.waitForURL(/\/requests/);
  const listed = page.getByRole("table", { name: "Requests", exact: true }).getByRole("row");
  await listed.filter({ hasText: "900 ms" }).nth(19).waitFor();
  assert.equal(await listed.count(), 21);
});

test("a queue has its rate and failures", async () => {
  await open("/queues");
  includes(await row("Clients"), { Client: "cart", Server: "kafka/mail", Rate: "0.5/s", Failed: "10 %" });
});

test("the fullest disk comes first", async () => {
  await open("/hosts");
  includes(await row("File systems"), {
    Host: "db-1",
    "Mount point": "/var/lib/data",
    Used: "97 %",
    Free: "3 GB",
  });
});

test("a workload leads to the pod that restarts", async () => {
  await open("/kubernetes");
  await page
    .getByRole("row", { name: /^cart .*400 MB/ })
    .getByRole("link", { name: "cart" })
    .click();
  const pods = page.getByRole("table", { name: "Pods" });
  await pods.getByRole("link", { name: "Restarts" }).click();
  includes(await row("Pods"), { Pod: "cart-2", Restarts: "3", "CPU cores": "0.25" });
  assert.equal(await pods.getByRole("rowheader").count(), 2);
});

test("a JVM's heap is a share of its limit", async () => {
  await open("/jvm");
  includes(await row("JVMs"), { Service: "billing", Heap: "90 %" });
});

test("an alert is created from a chart, with a preview, and edited", async () => {
  const rule = async () => (await get("/v1/alerts")).rules.find(({ name }) => name === "NoSlots");
  await open("/explore?query=free_slots");
  await fromMenu("12 series", "Create alert");
  await page.getByLabel("Fire when it").selectOption("is below");
  await page.getByLabel("Threshold").fill("10");
  await page.getByLabel(/^For/).selectOption("2 min");
  const alerts = panel("Preview").getByRole("status");
  await alerts.getByText("Would have fired once").waitFor();
  await alerts.getByText(/for 3 min .*shard="s3"/).waitFor();
  await page.getByLabel(/^For/).selectOption("10 min");
  await alerts.getByText("Would have fired 0 times").waitFor();
  await page.getByLabel("Name").fill("NoSlots");
  await button("Save").click();
  await link("Edit the rule NoSlots").click();
  includes(await rule(), { query: "free_slots < 10", for_seconds: 600, labels: { severity: "warning" } });
  await page.getByLabel("Threshold").fill("5");
  await button("Save").click();
  await link("Edit the rule NoSlots").waitFor();
  assert.equal((await rule()).query, "free_slots < 5");
});

test("an alert is created from a chart of SQL", async () => {
  await open("/service/cart");
  await fromMenu("Latency", "Create alert");
  await page.getByLabel("Threshold").fill("200");
  await page.getByLabel(/^For/).selectOption("0 s");
  await page.getByLabel("Threshold in ms").waitFor();
  await page.getByText("Would have fired once").waitFor();
  await button("Save").click();
  await link("Edit the rule Latency").waitFor();
});

test("editing a rule keeps the others of its file", async () => {
  const yaml = `groups:
- {name: a, interval: 2m, limit: 7, labels: {team: x}, rules: [{record: "a:b", expr: "sum(up)"}, {alert: A, expr: "a:b > 1"}]}
- {name: b, rules: [{alert: B, expr: "up == 0", keep_firing_for: 1m, annotations: {summary: "{{ $value }}"}}]}`;
  await post("/v1/alerts", { apply_rules: { yaml, file: "shop" } });
  const rules = async () =>
    (await get("/v1/alerts")).rules
      .filter(({ file }) => file === "shop")
      .map((it) => ({
        ...it,
        health: 0,
        warnings: 0,
        node: 0,
        evaluated_at: 0,
        evaluation_ms: 0,
        results: 0,
      }));
  const before = await rules();
  await open("/alerts/rules");
  await link("Edit the rule A").click();
  await page.getByLabel("Threshold").fill("2");
  await button("Save").click();
  await link("Show all rules").waitFor();
  assert.deepEqual(await rules(), before.with(1, { ...before[1], query: "a:b > 2" }));
});

test("retransmissions between hosts and failing names are found in captured traffic", async () => {
  const files = ["dns", "mysql", "postgresql", "peers/kafka"].map(
    (name) => `../crates/protocols/testdata/${name}.pcap`,
  );
  const options = [
    "--server",
    `127.0.0.1:${node.grpc}`,
    "--at",
    "now",
    "--data-dir",
    `${node.directory}/agent`,
  ];
  await promisify(execFile)(`${process.env.METAFLOW_PROGRAM ?? "metaflow"}-agent`, [
    "replay",
    ...options,
    ...files,
  ]);
  // One of the 251 packets is a retransmission.
  const ratio =
    "sum(increase(metaflow_network_retransmissions_total[5m])) / sum(increase(metaflow_network_packets_total[5m]))";
  const path = `/prometheus/api/v1/query?${new URLSearchParams({ query: `round(1 / (${ratio}))` })}`;
  await waitFor(async () => (await get(path)).data.result[0].value[1] === "251", 120);
  await open("/services", "last=5m");
  await link("Network").click();
  await page.getByRole("button", { name: "Between hosts" }).click();
  await panel("Hosts").scrollIntoViewIfNeeded();
  includes(await row("Hosts"), { Retransmitted: "0.4 %" });
  await link("DNS").click();
  await page.getByRole("row", { name: /^missing\.test .* 100 %/ }).waitFor();
});

test("the pages fit a phone, and axe finds nothing serious", async () => {
  const rule = "/rule?query=free_slots";
  for (const path of ["/dashboards", "/dashboards/all", "/dashboards/new", "/databases", "/hosts", rule]) {
    await page.setViewportSize({ width: 1400, height: 1000 });
    await open(path);
    await page.getByRole("heading", { level: 1 }).waitFor();
    await page.waitForLoadState("networkidle");
    for (const colorScheme of ["light", "dark"]) {
      await page.emulateMedia({ colorScheme });
      const { violations } = await new AxeBuilder({ page }).analyze();
      const serious = violations.filter(({ impact }) => ["serious", "critical"].includes(impact));
      assert.deepEqual(
        serious.map(({ id, nodes }) => `${path} ${id}: ${nodes[0].html}`),
        [],
      );
    }
    await page.setViewportSize({ width: 390, height: 844 });
    await waitFor(async () => (await page.evaluate(() => document.documentElement.scrollWidth)) <= 390, 5);
  }
});

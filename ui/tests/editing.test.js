/** No edit of a dashboard or a view is lost, and panels show what their source showed. */

import assert from "node:assert/strict";
import { after, afterEach, before, beforeEach, test } from "node:test";

import AxeBuilder from "@axe-core/playwright";

import { attributes, line, nanos, rangeFrom, SECONDS, send, service, span, times } from "./seed.js";
import { launchBrowser, startNode, waitFor } from "./support.js";

let browser, context, page, node, url, start, browserErrors;

const get = async (path) => (await fetch(url + path)).json();

async function post(path, value) {
  const headers = { "Content-Type": "application/json" };
  const response = await fetch(url + path, { method: "POST", headers, body: JSON.stringify(value) });
  assert.ok(response.ok, await response.clone().text());
  return response.json();
}

const gauge = (name, labels, valueAt) => ({
  name,
  gauge: {
    dataPoints: times(SECONDS / 15 + 1, (n) => ({
      timeUnixNano: nanos((start + n * 15) * 1_000),
      asDouble: valueAt(n * 15),
      attributes: attributes(labels),
    })),
  },
});

/** Each minute has 6 requests of 5 ms and 6 Redis commands. From the fifth on, the region us is down. */
before(async () => {
  browser = await launchBrowser();
  ({ url } = node = await startNode());
  start = Math.floor(Date.now() / 60_000) * 60 - SECONDS - 120;
  const spans = times(SECONDS / 10, (n) => [
    span("/orders", (start + n * 10) * 1_000, 5),
    {
      ...span("GET", (start + n * 10) * 1_000, 1, { kind: "client" }),
      attributes: attributes({ "db.system.name": "redis", "db.query.text": `GET cart:${n}` }),
    },
  ]);
  await send(url, "/v1/traces", ["Spans", "spans"], [[service("orders"), spans.flat()]]);
  const lines = times(SECONDS, (n) => line((start + n) * 1_000, "tick"));
  await send(url, "/v1/logs", ["Logs", "logRecords"], [[service("orders"), lines]]);
  const metrics = ["eu", "us"].flatMap((region) => [
    gauge("heap", { region }, () => 2 ** 30),
    gauge("alive", { region }, (seconds) => Number(region === "eu" || seconds < 300)),
  ]);
  await send(url, "/v1/metrics", ["Metrics", "metrics"], [[service("pool"), metrics]]);
  const sql = `SELECT Sum(request) FROM application WHERE time >= ${start}`;
  await waitFor(async () => (await post("/v1/query/", { sql })).result.values[0][0] === 120, 120);
});
after(async () => {
  await browser?.close();
  await node?.stop();
});

beforeEach(async () => {
  context = await browser.newContext({ viewport: { width: 1280, height: 1000 } });
  context.setDefaultTimeout(8_000);
  page = await context.newPage();
  browserErrors = [];
  page.on("dialog", (dialog) => dialog.accept());
  page.on("pageerror", (error) => browserErrors.push(`${error}`));
  page.on("console", (message) => message.type() === "error" && browserErrors.push(message.text()));
});
afterEach(async (t) => {
  if (!t.passed) console.log(page.url(), await page.locator("main").ariaSnapshot());
  await context.close();
  // The tests provoke refusals.
  assert.deepEqual(
    browserErrors.filter((text) => !text.startsWith("Failed to load resource")),
    [],
  );
});

const open = (path) => page.goto(`${url}${path}${path.includes("?") ? "&" : "?"}${rangeFrom(start)}`);
const link = (name) => page.getByRole("link", { name, exact: true });
const button = (name, within = page) => within.getByRole("button", { name, exact: true });
const panel = (name) => page.getByRole("region", { name, exact: true });
const chart = (name) => page.getByRole("img", { name, exact: true });
const answer = (question, name) => button(name, page.getByRole("dialog", { name: question })).click();
const store = (model, replaces) =>
  post("/v1/dashboards", { save: { json: JSON.stringify(model), replaces } });
const stored = async (uid) => JSON.parse((await get(`/v1/dashboards/${uid}`)).json);
const rowTitle = () => page.getByLabel("Title of row 1");

async function addToDashboard(title, dashboard = "A new dashboard") {
  await page.getByLabel(`Menu of ${title}`, { exact: true }).click();
  await link("Add to dashboard").click();
  await page.getByRole("combobox", { name: "Dashboard" }).selectOption({ label: dashboard });
  await button("Add").click();
  await page.waitForURL(/\/dashboards\//);
}

test("a forced save replaces only the version that was shown, and a conflict can become a copy", async () => {
  const first = await store({ uid: "shared", title: "First" });
  await open("/dashboards/shared");
  await button("Edit").waitFor();
  const second = await store({ uid: "shared", title: "Second" }, [first.version]);
  await button("Edit").click();
  await button("Add row").click();
  const third = await store({ uid: "shared", title: "Third" }, [second.version]);
  await button("Save").click();
  await page.getByRole("link", { name: `Show the version ${third.version}` }).click();
  await page.getByRole("heading", { name: "Third" }).waitFor();
  await link("Return to your draft").click();
  const fourth = await store({ uid: "shared", title: "Fourth" }, [third.version]);
  await button("Replace it with my version").click();
  await page.getByRole("link", { name: `Show the version ${fourth.version}` }).waitFor();
  await button("Save as a copy").click();
  await page.waitForURL(/dashboards\/second-copy/);
  await page.getByRole("button", { name: "Row", exact: true }).waitFor();
  assert.equal((await stored("shared")).title, "Fourth");
});

test("an open dashboard follows the saves of others", async () => {
  const { version } = await store({ uid: "live", title: "Before" });
  await page.clock.install();
  await page.goto(`${url}/dashboards/live`);
  await page.getByRole("heading", { name: "Before" }).waitFor();
  await store({ uid: "live", title: "After" }, [version]);
  await page.clock.runFor(11_000);
  await page.getByRole("heading", { name: "After" }).waitFor();
});

test("a draft survives another draft, a new panel, Escape and a reload", async () => {
  await open("/dashboards/new");
  await button("Add row").click();
  await rowTitle().fill("Mine");
  await link("DNS").click();
  await button("Edit a copy").click();
  await page.getByRole("heading", { name: "DNS (copy)" }).waitFor();
  await open("/explore?query=heap");
  await addToDashboard("2 series", "New dashboard (draft)");
  await chart("heap. eu: latest 1.07 G, us: latest 1.07 G").waitFor();
  assert.equal(await rowTitle().inputValue(), "Mine");

  await button("Add panel").click();
  const form = page.getByRole("dialog", { name: "Panel", exact: true });
  await form.getByLabel("Title", { exact: true }).fill("Typed");
  await form.getByLabel("Menu of Typed").click();
  await button("Download CSV").waitFor();
  await page.keyboard.press("Escape");
  assert.equal(await page.getByRole("dialog").count(), 1);
  await form.getByLabel("Query", { exact: true }).fill("alive");
  await page.reload();
  assert.equal(await form.getByLabel("Query", { exact: true }).inputValue(), "alive");
  await page.keyboard.press("Escape");
  const question = page.getByRole("dialog", { name: "Discard what you entered" });
  await question.waitFor();
  await page.keyboard.press("Escape");
  await question.waitFor({ state: "detached" });
  await button("Apply").click();
  await panel("Typed").waitFor();
  await button("Discard").click();
  await answer("Discard your changes", "Cancel");
  await button("Add panel").click();
  await form.getByLabel("Title", { exact: true }).fill("Unwanted");
  await button("Cancel").click();
  await answer("Discard what you entered", "Discard");
  await form.waitFor({ state: "detached" });

  const count = (await get("/v1/dashboards")).length;
  await page.route("**/v1/dashboards", (route) => route.fetch().then(() => route.abort()), { times: 1 });
  await button("Save").click();
  await page.getByText("It may not be saved: The node is unreachable. Your changes").waitFor();
  await button("Save").click();
  await button("Edit").waitFor();
  assert.equal((await get("/v1/dashboards")).length, count + 1);
});

test("a saved view is replaced only after a question, and a conflict can become a copy", async () => {
  await open("/logs?filter=mine");
  await page.getByText("Views").click();
  await page.getByText("No saved views yet").waitFor();
  await post("/v1/views", { save: { name: "Ours", page: "logs", query: "filter=theirs" } });
  await page.getByLabel("Name of the view").fill("Ours");
  await button("Save").click();
  await button("Save as a copy").click();
  await link("Ours (2)").waitFor();
  await page.getByLabel("Name of the view").fill("Ours");
  await button("Replace").click();
  await answer("Replace the view", "Cancel");
  const queries = async () => (await get("/v1/views")).map(({ query }) => /filter=(\w+)/.exec(query)[1]);
  assert.deepEqual(await queries(), ["theirs", "mine"]);
  await button("Replace").click();
  await answer("Replace the view", "Replace");
  await waitFor(async () => `${await queries()}` === "mine,mine", 5);
});

test("a chart of the SQL editor has the same column and buckets on a dashboard", async () => {
  const sql = `SELECT time(time, 60) AS t, auto_service, Sum(request) AS n, Avg(rrt) AS lat FROM application
    WHERE time > now() - 1800 AND auto_service = 'orders' GROUP BY t, auto_service ORDER BY t`;
  for (const [metric, value] of [
    ["lat", "5 ms"],
    ["n", "6"],
  ]) {
    await open(`/console?${new URLSearchParams({ sql, metric })}`);
    await chart(`${metric} over time. orders: latest ${value}`).waitFor();
    await addToDashboard(metric);
    await chart(`${metric}. orders: latest ${value}`).waitFor();
    assert.equal(await page.getByText("Parts of this dashboard are ignored").count(), 0);
  }
});

test("a bar of log lines counts the same time on a dashboard", async () => {
  await open("/logs");
  await page.getByRole("img", { name: /^Log volume.*total 600/ }).waitFor();
  await addToDashboard("Volume");
  await page.getByRole("img", { name: /^Volume\..*latest 10\b/ }).waitFor();
});

test("TraceQL's counts are the same on a dashboard", async () => {
  await open(`/traceql?${new URLSearchParams({ q: "{ kind = server } | count_over_time()" })}`);
  const label = await page.getByRole("img", { name: /^1 series\./ }).getAttribute("aria-label");
  await addToDashboard("1 series");
  await page.getByRole("img", { name: new RegExp(`${/latest \d+$/.exec(label)[0]}$`) }).waitFor();
});

test("Enter after an alias starts a line, a selection can be typed over, and macros are explained", async () => {
  await open("/console");
  const editor = page.getByRole("textbox", { name: "SQL" });
  await editor.click();
  await page.keyboard.type("SELECT time(time, 60) AS t\nFROM application WHERE $__timeFilter GROUP BY t");
  await page.getByRole("option", { name: /^t alias/ }).waitFor();
  // The editor ignores keys for the list in its first 75 ms.
  await page.waitForTimeout(100);
  await page.keyboard.type("\nORDER BY t");
  assert.match(await editor.innerText(), /AS t\nFROM .* GROUP BY t\nORDER BY t$/);
  await page.keyboard.press("Control+Enter");
  await link("Replace them with times").click();
  await page.getByRole("heading", { name: "10 rows" }).waitFor();
  await editor.click();
  await page.keyboard.press("Control+a");
  await page.keyboard.type("SHOW");
  assert.equal(await editor.innerText(), "SHOW");
});

test("an import has second axes, repeats, annotations and timelines, despite a failing variable", async () => {
  const target = (expr, legendFormat) => ({ expr, legendFormat });
  const overrides = [
    { matcher: { id: "byName", options: "up" }, properties: [{ id: "unit", value: "percent" }] },
  ];
  const mappings = [
    { type: "value", options: { 0: { text: "down", color: "red" }, 1: { text: "up", color: "green" } } },
  ];
  const list = [
    { name: "job", type: "query", query: "label_values(up{, job)" },
    { name: "region", type: "query", query: "label_values(heap, region)", includeAll: true, allValue: ".*" },
  ];
  const { ignored } = await store({
    uid: "imported",
    title: "Imported",
    templating: { list },
    annotations: {
      list: [{ name: "Outages", enable: true, expr: "1 - alive", titleFormat: "{{region}} is down" }],
    },
    panels: [
      {
        type: "state-timeline",
        title: "States",
        targets: [target("alive", "{{region}}")],
        fieldConfig: { defaults: { mappings } },
      },
      { type: "stat", title: "Broken", gridPos: { x: 12 }, targets: [target('up{job="$job"}')] },
      {
        type: "timeseries",
        title: "Heap of $region",
        repeat: "region",
        gridPos: { y: 8 },
        targets: [target('heap{region="$region"}', "heap"), target('75 * alive{region="$region"}', "up")],
        fieldConfig: { defaults: { unit: "bytes" }, overrides },
      },
    ],
  });
  assert.deepEqual(ignored, []);
  await open("/dashboards/imported");
  await chart("Heap of eu. heap: latest 1 GiB, up: latest 75 %").waitFor();
  await chart("Heap of us. heap: latest 1 GiB, up: latest 0 %").waitFor();
  await panel("Heap of eu").getByText("up (right axis)").waitFor();
  await chart("us: up for 5 min, down for 5 min").waitFor();
  await panel("Broken").getByText("Variable $job").waitFor();
  await panel("Heap of eu").getByTitle("us is down").waitFor();
  await page.getByText("1 event").click();
  await page.getByRole("list", { name: "Outages" }).getByText("us is down").waitFor();
  const { violations } = await new AxeBuilder({ page }).analyze();
  assert.deepEqual(
    violations.filter(({ impact }) => ["serious", "critical"].includes(impact)),
    [],
  );
  await page.getByRole("checkbox", { name: "Outages" }).uncheck();
  await panel("Heap of eu").getByTitle("us is down").waitFor({ state: "detached" });

  await open("/dashboards/imported?var-region=us");
  await button("Edit").click();
  await button("Make the selected values the defaults").click();
  await button("Save").click();
  await button("Edit").waitFor();
  assert.equal((await stored("imported")).templating.list[1].current.value, "us");
});

test("the keys of Redis are one pattern, which leads to its requests", async () => {
  await open("/databases");
  await page.getByRole("region", { name: /^Keys by/ }).scrollIntoViewIfNeeded();
  await page
    .getByRole("row", { name: /^GET cart:\? .* 60 / })
    .getByRole("link")
    .first()
    .click();
  await page.waitForURL(/\/requests/);
  assert.match(new URL(page.url()).searchParams.get("filter"), /request_pattern="GET cart:\?"/);
  await page.getByText("GET cart:59").waitFor();
});

test("an import in the UI has repeated rows, annotations from logs and SQL, and named states", async () => {
  const [loki, metaflow] = [{ type: "loki" }, { type: "metaflow-datasource" }];
  const releases = [[service("deployer"), [line((start + 120) * 1_000, "released v2")]]];
  await send(url, "/v1/logs", ["Logs", "logRecords"], releases);
  const logged = "FROM logs WHERE $__timeFilter AND auto_service = 'deployer'";
  const count = { sql: `SELECT count() ${logged.replace("$__timeFilter AND", "")}` };
  await waitFor(async () => (await post("/v1/query/", count)).result.values[0][0] === 1);
  const states = `SELECT time(time, 60) AS t, if(t < ${start + 300}, 'early', 'late') AS phase FROM application
    WHERE $__timeFilter AND auto_service = 'orders' GROUP BY t ORDER BY t`;
  const json = JSON.stringify({
    uid: "rows",
    title: "Rows",
    time: { from: "now-30m", to: "now" },
    templating: { list: [{ name: "region", type: "custom", query: "eu,us", multi: true, includeAll: true }] },
    annotations: {
      list: [
        { name: "Lines", enable: true, datasource: loki, expr: '{service_name="deployer"}' },
        { name: "Rows", enable: true, datasource: metaflow, target: { sql: `SELECT time, body ${logged}` } },
      ],
    },
    panels: [
      { type: "state-timeline", title: "Phases", datasource: metaflow, targets: [{ sql: states }] },
      { type: "row", title: "In $region", repeat: "region", gridPos: { y: 8 } },
      { type: "timeseries", title: "Heap of $region", gridPos: { y: 9 }, targets: [{ expr: "heap" }] },
    ],
  });
  const form = page.getByRole("dialog", { name: "Import a Grafana dashboard" });
  const submit = async (text) => {
    await open("/dashboards");
    await button("Import").click();
    await form.getByLabel("Or its text").fill(text);
    await button("Import", form).click();
  };
  await submit("");
  await form.getByText("Choose a JSON file").waitFor();
  await submit(json);
  await form.getByText("Nothing is ignored").waitFor();
  await submit(json);
  await answer("Replace “Rows”", "Cancel");
  await form.getByText("Not imported").waitFor();

  await open("/dashboards/rows?var-region=eu%0Aus");
  await page.getByRole("img", { name: /early for 5 min, late for 5 min/ }).waitFor();
  for (const region of ["eu", "us"]) {
    await page.getByText(`In ${region}`).waitFor();
    await panel(`Heap of ${region}`).scrollIntoViewIfNeeded();
    await panel(`Heap of ${region}`).getByTitle("released v2").nth(1).waitFor({ state: "attached" });
  }
  await link("Show the last 30m").waitFor();

  await button("Edit").click();
  await button("Title and variables").click();
  await page.getByRole("textbox", { name: "Default" }).fill("us");
  await button("Remove", page.getByRole("group", { name: "Variable 1" })).click();
  await answer("Remove the variable $region", "Cancel");
  await button("Apply").click();
  await button("Save").click();
  await button("Edit").waitFor();
  assert.equal(`${(await stored("rows")).templating.list[0].current.value}`, "us");
});

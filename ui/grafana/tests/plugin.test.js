/**
 * Tests the plugin's zip (METAFLOW_PLUGIN) in Chromium, against a node with the demo's traffic. With
 * METAFLOW_SCREENSHOTS, each test saves its last screen in that directory.
 */

import assert from "node:assert/strict";
import { execFileSync } from "node:child_process";
import { once } from "node:events";
import { mkdtemp, readFile, rm, writeFile } from "node:fs/promises";
import { createServer, request as forward } from "node:http";
import { tmpdir } from "node:os";
import { join } from "node:path";
import { after, afterEach, before, test } from "node:test";

import { build } from "esbuild";
import { chromium } from "playwright-core";

import { eventually, sendLogs, sql, url } from "./node.js";

const PAGE = `<!doctype html><meta charset="utf-8"><main style="padding: 16px"></main>
<script>__grafana_public_path__ = "/public/";
grafanaBootData = { settings: { featureToggles: {} }, user: {} }</script>
<script src="/host.js"></script><script src="/metaflow-datasource/module.js"></script>`;
const ICONS = "node_modules/@grafana/ui/dist/public/img/icons";

const TIMEOUT_MS = 90_000;

let directory, server, browser, page;
const pageErrors = [];

/** Serves the page, and forwards /proxy to the node as Grafana's data source proxy does. */
async function serve(request, response) {
  const { url: path, method } = request;
  if (path.startsWith("/proxy/")) {
    const headers = { ...request.headers, host: new URL(url).host };
    delete headers.origin;
    const relay = (from) => from.pipe(response.writeHead(from.statusCode, from.headers));
    return request.pipe(forward(url + path.slice("/proxy".length), { method, headers }, relay));
  }
  const icon = path.split("/img/icons/")[1];
  if (icon) response.setHeader("Content-Type", "image/svg+xml");
  const file = icon ? join(ICONS, icon) : join(directory, path);
  response.end(path === "/" ? PAGE : await readFile(file).catch(() => ""));
}

before(async () => {
  directory = await mkdtemp(join(tmpdir(), "metaflow-grafana-"));
  execFileSync("python3", ["-m", "zipfile", "--extract", process.env.METAFLOW_PLUGIN, directory]);
  const { outputFiles } = await build({
    entryPoints: ["tests/host.jsx"],
    write: false,
    bundle: true,
    jsx: "automatic",
    define: { "process.env.NODE_ENV": '"production"', global: "window" },
    banner: { js: "var process = { env: {} }, require = () => ({});" },
    loader: { ".css": "empty" },
    // Features that the plugin does not use.
    external: ["@grafana/assistant", "monaco-editor"],
    logLevel: "error",
  });
  // Grafana's .mjs files expect a bundler's default imports from CommonJS, for which esbuild has no option.
  await writeFile(join(directory, "host.js"), outputFiles[0].text.replace("isNodeMode || ", ""));
  server = createServer(serve).listen(0, "127.0.0.1");
  await once(server, "listening");
  browser = await chromium.launch({ executablePath: "/usr/bin/chromium" });
  // Grafana's packages take long to load, so all tests share one page.
  page = await browser.newPage({ viewport: { width: 1_400, height: 800 } });
  page.setDefaultTimeout(TIMEOUT_MS);
  page.on("pageerror", (error) => pageErrors.push(error.stack));
  await page.goto(`http://127.0.0.1:${server.address().port}/`);
  assert.deepEqual(pageErrors, []);
  await sendLogs({ service_name: "shop", level: "error" }, "payment refused");
  await eventually(async () => {
    for (const rows of [
      "logs WHERE body = 'payment refused'",
      "application WHERE auto_service = 'redis-server'",
      "l7_flow_log WHERE auto_service_0 = 'nginx'",
      "network_map WHERE auto_service_1 = 'nginx'",
      "in_process",
    ]) {
      assert.ok((await sql(`SELECT count() FROM ${rows}`))[0][0] > 0, rows);
    }
  });
});
after(async () => {
  await browser?.close();
  server?.close();
  await rm(directory, { recursive: true });
});

afterEach(async ({ name }) => {
  const screenshots = process.env.METAFLOW_SCREENSHOTS;
  if (screenshots) await page.screenshot({ path: join(screenshots, `${name.replace(/\W+/g, "-")}.png`) });
  assert.deepEqual(pageErrors.splice(0), []);
});

/** Shows a new query editor. */
const explore = () => page.evaluate(() => show("explore"));
const button = (name) => page.getByRole("button", { name, exact: true });
const box = (name) => page.getByRole("combobox", { name, exact: true }).last();
const sqlBox = () => page.getByRole("textbox", { name: "SQL" });
const format = (name) => page.getByRole("radio", { name, exact: true }).click({ force: true });

/** Types into a picker, and chooses the option with that label. */
async function pick(name, label, typed = label) {
  await box(name).click();
  await box(name).fill(typed);
  const text = page.getByText(label, { exact: true });
  await page.getByRole("option").filter({ has: text }).filter({ hasNotText: "custom" }).first().click();
  await page.evaluate(() => document.activeElement.blur());
}

/** The frames of the editor's query, or of another one. `columns` has the values by field name. */
async function frames(query) {
  if (!query) await page.waitForFunction(() => window.response);
  const { data, errors } = await page.evaluate(
    async (query) => JSON.parse(JSON.stringify(query ? await run({ refId: "A", ...query }) : response)),
    query,
  );
  assert.equal(errors, undefined, errors?.[0].message);
  return data.map((it) => ({
    ...it,
    columns: Object.fromEntries(it.fields.map((it) => [it.name, it.values])),
  }));
}

const sum = (values) => values.reduce((sum, value) => sum + value, 0);

test("a new query shows the request rate of each service", async () => {
  await explore();
  const { fields, columns, meta } = (await frames()).find(
    (it) => it.fields[1].labels.auto_service === "nginx",
  );
  assert.deepEqual([fields[1].config.unit, fields[1].config.displayNameFromDS], ["reqps", "nginx"]);
  assert.equal(meta.type, "timeseries-multi");
  assert.equal(columns.time[1] - columns.time[0], 5_000);
  assert.ok(Math.abs(columns.time.at(-1) - Date.now()) < 120_000);
  // The demo sends 30 requests per second, and proxies six of them.
  const peak = Math.max(...columns["Avg(request)"]);
  assert.ok(peak > 5 && peak < 60, `${peak}`);
});

test("the editor completes tables, metrics, tags and values, and shows its SQL", async () => {
  await explore();
  await format("Table");
  await pick("Table", "requests", "req");
  await pick("Function", "P95");
  await pick("Metric", "rrt");
  await button("Add metric").click();
  await pick("Function", "Sum");
  await pick("Metric", "server_error", "server_e");
  await button("Add filter").click();
  await pick("Tag", "auto_service_1");
  await pick("Values", "nginx", "ngi");
  await button("Add filter").click();
  await pick("Tag", "response_code");
  await pick("Values", "500", "50");
  await pick("Group by", "endpoint");
  const expected = `SELECT auto_service, endpoint, Percentile(rrt, 0.95), Sum(server_error)
FROM requests
WHERE $__timeFilter
  AND auto_service_1 IN ('nginx')
  AND response_code IN ('500')
GROUP BY auto_service, endpoint
ORDER BY Percentile(rrt, 0.95) DESC
LIMIT 100`;
  assert.equal(await sqlBox().inputValue(), expected);
  assert.equal(await box("Tag").inputValue(), "response_code");
  const [{ columns, fields }] = await frames();
  assert.deepEqual(columns.endpoint, ["/broken"]);
  assert.equal(fields[2].config.unit, "µs");
  await page.getByRole("cell", { name: "/broken" }).waitFor();
});

test("every table, function and operator of the editor makes a valid query", async () => {
  for (const [table] of await sql("SHOW TABLES")) {
    const [[name]] = await sql(`SHOW METRICS FROM ${table}`);
    const metrics = [{ function: "Avg", name }];
    for (const format of ["timeseries", "table"]) await frames({ format, table, metrics, tags: [] });
    await frames({ format: "table", table, metrics: [], tags: [] });
  }
  const functions = ["Avg", "Sum", "Max", "Min", "P50", "P95", "P99", "Stddev", "Last"];
  const metrics = functions.map((name) => ({ function: name, name: "rrt" }));
  assert.equal((await frames({ metrics, tags: [] })).length, functions.length);
  for (const [tag, operator, value, expected] of [
    ["endpoint", "!=", "/broken", [200, 404]],
    ["endpoint", "LIKE", "/bro%", [500]],
    ["endpoint", "NOT LIKE", "/bro%", [200, 404]],
    ["endpoint", "REGEXP", "^/mis+\\w+$", [404]],
    ["response_status", "=", "server error", [500]],
    ["response_code", ">", "404", [500]],
    ["response_code", "<", "404", [200]],
    ["attribute.http.request.header.x-tenant", "exists", "", []],
    ["pod", "missing", "", [200, 404, 500]],
  ]) {
    const filters = [
      { tag: "auto_service_1", operator: "=", values: ["nginx"] },
      { tag, operator, values: [value] },
    ];
    const [{ columns }] = await frames({
      format: "table",
      table: "l7_flow_log",
      tags: ["response_code"],
      filters,
    });
    assert.deepEqual(columns.response_code.sort(), expected, operator);
  }
});

test("variables are quoted, and macros cover the time range", async () => {
  const services = async (query) =>
    (await frames({ format: "table", ...query }))[0].columns.auto_service.sort();
  const where = (condition) => ({
    sql: `SELECT auto_service -- the server's name
      FROM application WHERE $__timeFilter(time) AND ${condition} GROUP BY 1`,
  });
  assert.deepEqual(await services(where("auto_service IN ($services)")), ["nginx", "redis-server"]);
  assert.deepEqual(await services(where("auto_service LIKE '${one}%'")), ["nginx"]);
  assert.deepEqual(await services(where("auto_service IN ($hostile, '$hostile')")), []);
  const filters = [
    { tag: "auto_service", operator: "=", values: ["$services"] },
    { tag: "response_code", operator: "=", values: ["$code"] },
  ];
  assert.deepEqual(await services({ table: "l7_flow_log", filters }), ["nginx"]);
  const [explored] = await page.evaluate((it) => datasource.interpolateVariablesInQueries([it], {}), {
    filters,
  });
  assert.deepEqual(
    explored.filters.map(({ values }) => values),
    [["nginx", "redis-server"], ["500"]],
  );

  const macros = "SELECT $__timeTo - $__timeFrom AS span, $__interval_s AS width, '$__timeTo' AS text";
  const [{ columns }] = await frames({ format: "table", sql: macros });
  assert.deepEqual(columns, { span: [3_600], width: [5], text: ["$__timeTo"] });
  const options = await page.evaluate(
    (sql) => datasource.metricFindQuery(sql, { range }),
    "SHOW TAG auto_service VALUES FROM application WHERE $__timeFilter AND auto_service IN ($services)",
  );
  assert.deepEqual(options, [{ text: "nginx" }, { text: "redis-server" }]);
});

test("handwritten SQL runs, and errors and truncation are reported", async () => {
  await explore();
  await button("Edit SQL").click();
  await sqlBox().fill("SELECT $__timeGroup AS t, Avg(reqest) FROM application GROUP BY t");
  await sqlBox().press("Control+Enter");
  await page
    .getByRole("alert")
    .getByText(/reqest.*line 1.*request/)
    .waitFor();
  await sqlBox().fill(
    "SELECT $__timeGroup AS t, Sum(byte) FROM network WHERE $__timeFilter GROUP BY t LIMIT 2",
  );
  await sqlBox().blur();
  const [{ meta }] = await frames();
  assert.deepEqual(meta.notices, [{ severity: "warning", text: "The result ends at the limit of 2 rows." }]);
  await button("Discard SQL").click();
  assert.match(await sqlBox().inputValue(), /Avg\(request\)/);

  const targets = [{ refId: "A", sql: "SELECT 'no time'" }, { refId: "B" }, { refId: "C", hide: true }];
  const { data, errors } = await page.evaluate((targets) => run(...targets), targets);
  assert.deepEqual([errors.map((it) => it.refId), [...new Set(data.map((it) => it.refId))]], [["A"], ["B"]]);
});

test("logs and requests are log lines", async () => {
  await explore();
  await format("Logs");
  const [{ columns, meta }] = await frames();
  const at = columns.body.indexOf("payment refused");
  assert.deepEqual([meta.type, columns.severity[at]], ["log-lines", "error"]);
  assert.ok(Math.abs(columns.timestamp[at] - Date.now()) < 600_000);
  await pick("Table", "l7_flow_log", "l7");
  await page.getByRole("cell", { name: /^GET / }).first().waitFor();
  const [{ columns: requests }] = await frames();
  const broken = requests.body.indexOf("GET /broken 500");
  assert.deepEqual(
    [requests.severity[broken], requests.labels[broken]],
    ["error", { auto_service: "nginx" }],
  );
});

test("the service map has a node for both ends of every edge", async () => {
  await explore();
  await format("Service map");
  const [nodes, edges] = (await frames()).map(({ columns }) => columns);
  assert.deepEqual(new Set([...edges.source, ...edges.target]), new Set(nodes.id));
  const inbound = edges.id.map((_, at) => at).filter((at) => edges.target[at] === "nginx");
  assert.ok(["curl", "nginx"].every((name) => inbound.some((at) => edges.source[at] === name)));
  const nginx = nodes.id.indexOf("nginx");
  assert.equal(nodes.mainstat[nginx], sum(inbound.map((at) => edges.mainstat[at])));
  // Two of 24 requests fail.
  assert.ok(Math.abs(nodes.arc__errors[nginx] - 2 / 24) < 0.03, `${nodes.arc__errors[nginx]}`);
  assert.equal(nodes.arc__success[nginx], 1 - nodes.arc__errors[nginx]);
  const [hosts] = await frames({ format: "map", table: "network_map", tags: ["host"] });
  assert.equal(hosts.fields.find(({ name }) => name === "mainstat").config.unit, "binBps");
  assert.ok(hosts.columns.mainstat.some(Boolean));
});

test("a request links to its trace", async () => {
  const filters = [{ tag: "auto_service_0", operator: "=", values: ["nginx"] }];
  const [{ fields }] = await frames({ format: "logs", table: "l7_flow_log", filters });
  const { values, config } = fields.find(({ name }) => name === "_id");
  // The newest requests may lack spans that are not stored yet. The oldest were captured only from packets,
  // while the agent was still loading its eBPF programs.
  const traceId = values[values.length >> 1];
  const [linked] = await frames({ ...config.links[0].internal.query, traceId });
  await explore();
  await format("Trace");
  await page.getByLabel("Trace ID").fill(traceId);
  await page.keyboard.press("Enter");
  const [{ columns, meta }] = await frames();
  assert.deepEqual([meta.preferredVisualisationType, columns.spanID], ["trace", linked.columns.spanID]);
  assert.ok(columns.spanID.length > 1 && columns.parentSpanID[0] === null, JSON.stringify(columns));
  assert.ok(columns.parentSpanID.slice(1).every((id) => columns.spanID.includes(id)));
  assert.match(columns.operationName[0], /^GET \/orders/);
  assert.ok(Math.abs(columns.startTime[0] - Date.now()) < 3_600_000 && columns.duration[0] < 10_000);
  const { errors } = await page.evaluate(() =>
    run({ refId: "A", format: "trace", traceId: "ab".repeat(16) }),
  );
  assert.match(errors[0].message, /no trace/);
});

test("Grafana's flame graph draws a profile", async () => {
  await explore();
  await format("Flame graph");
  const [{ columns }] = await frames();
  assert.equal(sum(columns.self), columns.value[0]);
  assert.ok(
    columns.level.every((level, at) => (at ? level >= 1 && level <= columns.level[at - 1] + 1 : !level)),
  );
  await page.getByTestId("flameGraph").waitFor();
  const filters = [{ tag: "app_service", operator: "=", values: ["$hostile"] }];
  assert.equal((await frames({ format: "profile", filters }))[0].length, 0);
});

test("the settings keep the token among the secrets", async () => {
  await page.evaluate(() => show("settings"));
  await page.getByLabel("URL").fill("https://node:20416");
  await page.getByLabel("Token").pressSequentially("secret");
  await page.getByLabel("CA certificate").fill("PEM");
  const { jsonData, secureJsonData } = await page.evaluate(() => options);
  assert.deepEqual(jsonData, { httpHeaderName1: "Authorization", tlsAuthWithCACert: true });
  assert.deepEqual(secureJsonData, { httpHeaderValue1: "Bearer secret", tlsCACert: "PEM" });
  assert.equal((await page.evaluate(() => datasource.testDatasource())).status, "success");
  await page.route("**/proxy/**", (route) => route.fulfill({ status: 502 }));
  assert.match((await page.evaluate(() => datasource.testDatasource())).message, /502/);
});

/** Alerts, objectives, Overview and setup say what is true, and offer only what a role may do. */

import assert from "node:assert/strict";
import { execFileSync } from "node:child_process";
import { mkdtemp, rm, writeFile } from "node:fs/promises";
import { tmpdir } from "node:os";
import { join } from "node:path";
import { after, afterEach, before, beforeEach, test } from "node:test";

import { rangeFrom, SECONDS, send, service, span, times } from "./seed.js";
import { freePorts, launchBrowser, startNode, waitFor } from "./support.js";

const program = process.env.METAFLOW_PROGRAM ?? "metaflow";
let browser, context, page, node, url, start;

const get = async (path) => (await fetch(url + path)).json();

async function post(path, value) {
  const headers = { "Content-Type": "application/json" };
  const response = await fetch(url + path, { method: "POST", headers, body: JSON.stringify(value) });
  assert.ok(response.ok, await response.clone().text());
  return response.json();
}

/** Each service gets a request per second. In minutes 3 to 6, `paused` has none and half of `cart`'s fail. */
before(async () => {
  browser = await launchBrowser();
  ({ url } = node = await startNode());
  start = Math.floor(Date.now() / 300_000) * 300 - SECONDS - 300;
  const isOdd = (n) => n >= 180 && n < 420;
  const request = (n, isFailed) => span("/", (start + n) * 1_000, 5, { isFailed });
  await send(
    url,
    "/v1/traces",
    ["Spans", "spans"],
    [
      [service("cart"), times(SECONDS, (n) => request(n, isOdd(n) && n % 2 === 0))],
      [
        service("paused"),
        times(SECONDS, (n) => n)
          .filter((n) => !isOdd(n))
          .map((n) => request(n)),
      ],
    ],
  );
  const sql = `SELECT Sum(request) FROM application WHERE time >= ${start}`;
  await waitFor(async () => (await post("/v1/query/", { sql })).result.values[0][0] === 960, 120);
});
after(async () => {
  await browser?.close();
  await node?.stop();
});

beforeEach(async () => {
  context = await browser.newContext({ viewport: { width: 1280, height: 1000 } });
  context.setDefaultTimeout(15_000);
  page = await context.newPage();
});
afterEach(() => context.close());

const open = (path) => page.goto(`${url}${path}${path.includes("?") ? "&" : "?"}${rangeFrom(start)}`);
const button = (name, within = page) => within.getByRole("button", { name, exact: true });
const link = (name) => page.getByRole("link", { name, exact: true });
const dialog = () => page.getByRole("dialog").last();

async function fillRule({ language, query, threshold, name }) {
  await open("/rule");
  await page.getByLabel("Language").selectOption(language);
  await page.getByRole("textbox", { name: /^Query/ }).fill(query);
  await page.getByLabel(/^For/).selectOption("0 s");
  await page.getByRole("textbox", { name: "Name", exact: true }).fill(name);
  await page.getByLabel("Threshold").fill(threshold);
}

test("Overview is not green while a service has no requests", async () => {
  await open("/overview");
  const bars = (name) => page.getByRole("row", { name }).locator(".strip .fine");
  await bars(/^paused/)
    .first()
    .waitFor();
  const places = (name) => bars(name).evaluateAll((all) => all.map(({ style }) => [style.left, style.width]));
  assert.deepEqual(await places(/^paused/), [
    ["0%", "30%"],
    ["70%", "30%"],
  ]);
  assert.deepEqual(await places(/^cart/), [["0%", "100%"]]);
});

test("a preview of SQL fires when the rule would", async () => {
  // Each half of the range has 20 % of errors, but the five minutes around the fault have 40 %.
  const recent = "FROM application WHERE time > now() - 300";
  const query = `SELECT Avg(server_error_ratio) AS value ${recent} AND auto_service = 'cart'`;
  await fillRule({ language: "sql", query, threshold: "", name: "Errors" });
  await page.getByLabel("Threshold in %").fill("35");
  await page.getByText("Would have fired once").waitFor();
  await page.getByLabel("Threshold in %").fill("45");
  await page.getByText("Would have fired 0 times").waitFor();

  const count = "SELECT count() AS value FROM spans WHERE time > now() - 60 AND auto_service = 'paused'";
  await fillRule({ language: "sql", query: count, threshold: "1", name: "Quiet" });
  await page.getByLabel("Fire when it").selectOption("is below");
  await page.getByText("Would have fired once").waitFor();
});

test("the rule form's errors are about what was entered", async () => {
  const save = async (rule, expected) => {
    await fillRule({ language: "promql", query: "up", threshold: "1", name: "A", ...rule });
    await button("Save").click();
    await page.getByText(expected).first().waitFor();
  };
  const inForm = () => page.locator("form [role=alert]").textContent();
  await save({ language: "sql", query: "SELECT count() AS n FROM logs" }, /labels\. $/);
  assert.match(await inForm(), /^select one number AS value/);
  await save({ query: "rate(depth[5m]" }, "Save");
  assert.doesNotMatch(await inForm(), /operands|line \d/);
  await save({}, "Show all rules");
  await save({}, "A rule named A exists");
  await open("/alerts/rules");
  await link("Edit the rule A").click();
  await page.getByRole("textbox", { name: "Name", exact: true }).fill("B");
  await button("Save").click();
  await link("Edit the rule B").waitFor();
  await save({}, "Show all rules");
  const { rules } = await get("/v1/alerts");
  assert.deepEqual(
    rules
      .filter(({ query }) => query === "up > 1")
      .map(({ name }) => name)
      .sort(),
    ["A", "B"],
  );
});

test("an alert has its runbook and chart, and its rule is replaced only after a question", async () => {
  const annotations = '{summary: "`disk` is full", runbook_url: "https://wiki.example/full"}';
  const yaml = (expr) =>
    `groups: [{name: g, interval: 1s, rules: [{alert: Full, expr: "${expr}", annotations: ${annotations}}]}]`;
  await post("/v1/alerts", { apply_rules: { yaml: yaml("vector(2) > 1") } });
  await waitFor(async () => (await get("/v1/alerts")).rules.some(({ alerts }) => alerts.length));
  await page.goto(`${url}/alerts`);
  const alert = page.getByRole("listitem").filter({ hasText: "disk is full" });
  await alert.getByRole("link", { name: "https://wiki.example/full" }).waitFor();
  await alert.getByRole("link", { name: "Chart" }).click();
  await page.getByText("Would have fired once").waitFor();

  await open("/alerts/rules");
  await button("Apply rule file").click();
  await page.getByRole("textbox", { name: "A rule file" }).fill(yaml("vector(3)"));
  await button("Apply rule file", dialog()).click();
  await page.getByText("Replace group g?").waitFor();
  await button("Cancel", dialog()).click();
  await page.getByText("Nothing was changed.").waitFor();
  assert.equal((await get("/v1/alerts")).rules.find(({ name }) => name === "Full").query, "vector(2) > 1");
  await post("/v1/alerts", { remove_group: { name: "g" } });
});

test("a new objective does not replace an existing one", async () => {
  await post("/v1/objectives", { set: { service: "cart", target: 0.999, window_days: 30 } });
  await open("/slos/edit?service=cart&target=90&days=7");
  await button("Save").click();
  await page.getByText("this objective exists already").waitFor();
});

test("a failed test of a receiver shows at once, and after a restart", async () => {
  const [closed] = await freePorts(1);
  const receiver = { name: "pager", kind: "webhook", url: `http://127.0.0.1:${closed}`, matchers: 'a="b"' };
  await post("/v1/alerts", { set_receiver: receiver });
  await open("/alerts/notifications");
  await button("Test").click();
  await button("Test", dialog()).click();
  await page.getByText(/^Failed at/).waitFor({ timeout: 3_000 });
  // The node stores it within a second.
  await page.waitForTimeout(2_000);
  await node.kill("SIGTERM");
  await node.start();
  await open("/alerts");
  await page.getByText("Failed to notify pager").waitFor();
});

test("with a login, Add data connects an agent, and a viewer is offered no change", async (t) => {
  const cwd = await mkdtemp(join(tmpdir(), "metaflow-roles-"));
  const run = (command, line, env = {}) =>
    execFileSync(command, line.split(" "), { cwd, env: { ...process.env, ...env }, encoding: "utf8" }).trim();
  const [admin, viewer] = ["admin", "read"].map((scope) =>
    run(program, `ctl token create --name ${scope} --scope ${scope} --file tokens.toml`),
  );
  const secured = await startNode({ tokensFile: join(cwd, "tokens.toml") });
  t.after(() => secured.stop().then(() => rm(cwd, { recursive: true })));
  const headers = { Authorization: `Bearer ${admin}`, "Content-Type": "application/json" };
  const yaml = "groups: [{name: g, interval: 1s, rules: [{alert: Always, expr: vector(1)}]}]";
  const body = JSON.stringify({ apply_rules: { yaml } });
  assert.ok((await fetch(`${secured.url}/v1/alerts`, { method: "POST", headers, body })).ok);
  await page.goto(`${secured.url}/add-data`);
  await page.getByLabel("Token", { exact: true }).fill(viewer);
  await page.getByRole("button", { name: "with the token" }).click();
  await page.getByText("token:read · viewer").waitFor();

  const step = (text) => page.locator("pre", { hasText: text }).textContent();
  const [, creation] = /metaflow (.*) >/.exec(await step("token create"));
  const token = run(program, creation, { METAFLOW_URL: secured.url, METAFLOW_TOKEN: admin });
  await writeFile(join(cwd, "agent.token"), token, { mode: 0o600 });
  await writeFile(join(cwd, "agent.toml"), (await step("servers")).replace("/etc/metaflow", cwd));
  const capture = join(import.meta.dirname, "../../crates/protocols/testdata/dns.pcap");
  run(`${program}-agent`, `replay --config agent.toml --data-dir agent --at now ${capture}`);

  const CHANGES = /^(New |Add [^d]|Apply|Edit|Silence|Disable|Remove|Import|Test|Stop capturing|Change the)/;
  for (const [path, loaded] of [
    ["alerts", "Rule Always"],
    ["alerts/rules", "Built-in rules"],
    ["alerts/notifications", "Receivers"],
    ["slos", "By default"],
    ["dashboards", "Databases"],
    ["cluster/groups/default", "including inherited settings"],
  ]) {
    await page.goto(`${secured.url}/${path}`);
    await page.getByText("token:read · viewer").waitFor();
    await page.getByRole("main").getByText(loaded).first().waitFor();
    const controls = await page.locator("main :is(a, button):visible").allInnerTexts();
    assert.deepEqual(
      controls.filter((text) => CHANGES.test(text)),
      [],
      path,
    );
  }

  await page.goto(`${secured.url}/cluster/agents`);
  await page.getByRole("note").getByText("systemctl status metaflow-agent").waitFor({ timeout: 30_000 });
});

/**
 * Everyday tasks in a real browser, each checked against the known totals of seed.js. It starts its own node
 * (METAFLOW_PROGRAM) and nginx. To use a node or a development server that is already seeded instead:
 *
 *     METAFLOW_SEEDED_URL=http://127.0.0.1:5173 node --test tests/tasks.test.js
 */

import assert from "node:assert/strict";
import { spawn } from "node:child_process";
import { once } from "node:events";
import { readFile, writeFile } from "node:fs/promises";
import { after, afterEach, before, beforeEach, test } from "node:test";

import AxeBuilder from "@axe-core/playwright";

import { rangeFrom, SECONDS, seed } from "./seed.js";
import { freePorts, launchBrowser, startNode, waitFor } from "./support.js";

const CLICKS_MAX = 5;

let browser, context, page, node, url, start, browserErrors, clicks;

async function firstValue(sql) {
  const answer = await fetch(`${url}/v1/query/`, { method: "POST", body: new URLSearchParams({ sql }) });
  return (await answer.json()).result.values[0]?.[0];
}

before(async () => {
  browser = await launchBrowser();
  url = process.env.METAFLOW_SEEDED_URL ?? (node = await startNode()).url;
  if (node) await firstVisit();
  const sum = "SELECT Sum(request) FROM application WHERE auto_service = 'orders'";
  await waitFor(async () => (await firstValue(sum)) === 3_000 && firstValue("SELECT count() FROM logs"), 120);
  start = await firstValue("SELECT min(time) FROM spans WHERE auto_service = 'web'");
});
after(async () => {
  await browser?.close();
  await node?.stop();
});

/** It needs the node while it is still empty. */
async function firstVisit() {
  const own = await browser.newPage();
  await own.goto(url);
  await own.getByText("Waiting for data.").waitFor();
  await own.getByText(`servers = ["127.0.0.1:${node.grpc}"]`).waitFor();
  await own.getByRole("link", { name: "OpenTelemetry" }).click();
  await own.getByText(`OTEL_EXPORTER_OTLP_ENDPOINT=${url}`).waitFor();
  await own.getByRole("link", { name: "Loki" }).click();
  const command = await own.getByText(/^curl /).innerText();
  await once(spawn("sh", ["-c", command], { stdio: "ignore" }), "exit");
  await own.getByRole("status").filter({ hasText: "Data is arriving." }).getByText("Logs").waitFor();
  await own.close();
  await seed(url);
}

beforeEach(async () => {
  context = await browser.newContext({ viewport: { width: 1400, height: 900 } });
  page = await context.newPage();
  [browserErrors, clicks] = [[], 0];
  page.on("pageerror", (error) => browserErrors.push(`${error}`));
  page.on("console", (message) => message.type() === "error" && browserErrors.push(message.text()));
});
afterEach(async () => {
  await context.close();
  assert.deepEqual(browserErrors, []);
});

/** Opens a page on the seeded time range. */
const open = (path, from = start) =>
  page.goto(`${url}/${path}${path.includes("?") ? "&" : "?"}${rangeFrom(from)}`);
const link = (name, within = page) => within.getByRole("link", { name, exact: typeof name === "string" });
const heading = (name) => page.getByRole("heading", { level: 1, name, exact: true });
const facet = (name) => page.getByRole("region", { name, exact: true });
const list = (name) => page.getByRole("table", { name, exact: true });
const details = () => page.getByRole("complementary", { name: "Details" });

async function click(target) {
  assert.ok(++clicks <= CLICKS_MAX, "the task takes too many clicks");
  await target.click();
}
const visit = (name) => click(link(name, page.getByRole("navigation", { name: "Pages" })));

async function enter(label, text) {
  await page.getByLabel(label, { exact: true }).fill(text);
  await page.keyboard.press("Enter");
}

async function search(text) {
  await page.getByRole("heading", { level: 1 }).waitFor();
  await page.keyboard.press("Control+k");
  await page.keyboard.type(text);
  await page.keyboard.press("Enter");
}

async function download() {
  await click(page.getByText("Download"));
  const [file] = await Promise.all([
    page.waitForEvent("download"),
    click(page.getByRole("button", { name: "CSV" })),
  ]);
  return (await readFile(await file.path(), "utf8")).trimEnd().split("\r\n");
}

test("what differs in slow requests: one tenant, and many items", async () => {
  await open("services");
  await visit("Requests");
  await click(link("orders 3,000", facet("Server")));
  await link("500 60", facet("Code")).waitFor();
  await click(link("Slowest 5 %"));
  const found = page.getByRole("list", { name: "Differences" }).getByRole("link");
  await found.first().waitFor();
  const texts = (await found.allInnerTexts()).map((text) => text.replace(/\s+/g, " "));
  assert.equal(texts.length, 2, `${texts}`);
  assert.equal(texts[0], "attribute.tenant acme 100 % 0 %");
  assert.match(texts[1], /^attribute.items > 9\d 100 %/);
  await click(found.first());
  await link("orders 120", facet("Server")).waitFor();
});

test("the bad pod and its version, from spans alone", async () => {
  await open("requests?filter=server=orders");
  await click(link("Errors", page.getByRole("main")));
  const found = page.getByRole("list", { name: "Differences" });
  await link(/^attribute.service.version 2.0 100 %/, found).waitFor();
  await click(link(/orders-2 100 %/, found).first());
  await link("orders 60", facet("Server")).waitFor();
});

test("the slowest trace of an endpoint", async () => {
  await open("requests");
  await click(link("/orders 3,000", facet("Endpoint")));
  await click(link("Duration"));
  const first = list("Requests").getByRole("row").nth(1).filter({ hasText: "900 ms" });
  await click(link("Trace", first));
  await page.getByRole("treegrid").getByText("904 ms").first().waitFor();
});

test("traces by an attribute, also in TraceQL and SQL", async () => {
  await open("spans");
  await enter("Filter", "attribute.tenant=acme duration>850ms");
  await link("orders 1", facet("Service")).waitFor();
  // The facets can be faster than the list.
  await link("GET /orders", list("Spans")).nth(1).waitFor({ state: "detached" });
  await click(link("GET /orders", list("Spans")));
  await details().getByText("orders-0").first().waitFor();
  await click(details().getByRole("button", { name: "Close" }));
  await click(link("TraceQL"));
  await list("Results").getByRole("row", { name: "web GET /shop" }).getByText("904 ms").waitFor();
  await click(link("SQL", page.getByRole("navigation", { name: "Query language" })));
  await page.getByText("1 row", { exact: true }).waitFor();
});

test("an internal span is found by its name", async () => {
  await open("spans?filter=Report.render");
  await click(link("Trace", list("Spans")));
  await heading("GET /report").waitFor();
});

test("requests are grouped by any field", async () => {
  await open("requests?filter=server=orders");
  await click(link("Groups"));
  await enter("Add a field", "attribute.tenant");
  await list("Groups")
    .getByRole("row", { name: /^orders \/orders acme 120 0 800 ms/ })
    .waitFor();
  await click(link("acme", list("Groups")));
  await link("orders 120", facet("Server")).waitFor();
});

test("a download has each request once, with the chosen columns", async () => {
  await open("requests?filter=server=orders code=500");
  await click(page.getByText("Columns"));
  await enter("Add a column", "attribute.tenant");
  const [header, ...rows] = await download();
  assert.match(header, /^time,client,server,.*,attribute.tenant$/);
  assert.equal(rows.length, 60);
  assert.ok(
    rows.every((row) => /,web,orders,.*,t\d$/.test(row)),
    rows[0],
  );
});

for (const [path, name, text] of [
  ["requests?filter=server=burst&columns=attribute.n", "Requests", /^\d+$/],
  ["requests?filter=server=burst&columns=attribute.n&sort=-duration", "Requests", /^\d+$/],
  ["spans?filter=service=burst&columns=attribute.n&sort=time", "Spans", /^\d+$/],
  ["logs?filter=service=sametime", "Logs", /^row \d+$/],
]) {
  test(`paging reaches each of 450 rows with one time once: ${path}`, async () => {
    await page.setViewportSize({ width: 1400, height: 7_000 });
    await open(path);
    const seen = [];
    for (const count of [200, 200, 50]) {
      const cells = list(name).getByRole("link", { name: text });
      await waitFor(
        async () => (await cells.count()) === count && !seen.includes(await cells.last().innerText()),
      );
      seen.push(...(await cells.allInnerTexts()));
      const next = link(/^(Older|Newer|Next page)$/);
      if (count === 200) await next.click();
      else assert.equal(await next.count(), 0);
    }
    assert.equal(new Set(seen).size, 450);
  });
}

test("the lines around a log line", async () => {
  await open("logs");
  await enter("Filter", "NEEDLE");
  await click(link("NEEDLE", list("Logs")));
  await click(link("Surrounding lines"));
  await list("Logs").locator("[aria-current]").getByText("NEEDLE").waitFor();
  const shown = await list("Logs")
    .getByRole("link", { name: /^(line|NEEDLE)/ })
    .allInnerTexts();
  assert.match(shown.join(), /line 1502,line 1501,NEEDLE,line 1499,line 1498/);
});

test("a JSON line has fields and a level, and colors and markup do no harm", async () => {
  await open("logs?filter=service=odd");
  await link("INFO server started").waitFor();
  await link('=1+1, "<img src=x>"').waitFor();
  assert.match((await download())[2], /,"'=1\+1, ""<img src=x>"""$/);
  await click(link("error 1", facet("Level")));
  await click(link(/payment declined/));
  await click(link("42", details()));
  assert.match(page.url(), /body.user.id%3D42/);
  await page.keyboard.press("Escape");
  await link("LogQL").click();
  await page.getByRole("heading", { name: "1 line", exact: true }).waitFor();
});

test("a view is saved for others, and a concurrent edit is not overwritten", async () => {
  const name = `Errors ${Date.now()}`;
  const button = (name, within = page) => within.getByRole("button", { name, exact: true });
  const other = await browser.newPage();
  await other.goto(`${url}/logs`);
  await other.getByText("Views").click();
  await open("logs?filter=level=error&view=groups");
  await click(page.getByText("Views"));
  await enter("Name of the view", name);
  await link(name).waitFor();

  await other.getByLabel("Name of the view").fill(name);
  await button("Save", other).click();
  await other.getByRole("alert").waitFor();
  await link(name, other).click();
  await other.getByRole("row", { name: "busy error 1 1" }).waitFor();
  assert.equal(new URL(other.url()).searchParams.get("filter"), "level=error");
  await other.close();

  await click(button(`Delete ${name}`));
  await click(button("Delete", page.getByRole("dialog")));
  await link(name).waitFor({ state: "detached" });
});

test("define an SLO, and see its error budget", async () => {
  const row = (name) => list("Objectives").getByRole("row", { name });
  const hasBudget = async () => {
    const { objectives } = await (await fetch(`${url}/v1/objectives`)).json();
    return objectives.some((it) => it.objective.service === "orders" && it.requests === 3_000);
  };
  await waitFor(hasBudget, 120);
  await open("slos");
  await row(/^orders 99 % succeed .* 60 of 3(\.0+)? k/).waitFor();
  await click(link("New objective"));
  const form = { Service: "orders", "Latency in ms": "512", "Target in %": "90" };
  for (const [label, value] of Object.entries(form)) {
    await page.getByLabel(label, { exact: true }).fill(value);
    await page.keyboard.press("Tab");
  }
  await page.getByText("The alert would not have fired.").waitFor();
  await click(page.getByRole("button", { name: "Save" }));
  // 120 of the 300 requests that may be slow.
  await row(/^orders 90 % within 512 ms .* 120 of 3(\.0+)? k 60 %/).waitFor();
  await click(link("90 % within 512 ms"));
  await click(page.getByRole("button", { name: "Remove" }));
  await click(page.getByRole("dialog").getByRole("button", { name: "Remove" }));
  await row(/^orders 99 %/).waitFor();
  assert.equal(await row(/within/).count(), 0);
});

test("log patterns", async () => {
  await open("logs?filter=service=busy");
  await click(link("Patterns"));
  await click(link("line *"));
  await link("busy 2,999", facet("Service")).waitFor();
});

test("the selected environment follows to every page", async () => {
  await open("services");
  await page.getByRole("combobox", { name: "Environment" }).selectOption("staging");
  await link("orders").waitFor({ state: "detached" });
  await page.getByRole("row", { name: /api.*100 %/ }).waitFor();
  for (const name of ["Requests", "Spans"]) {
    await visit(name);
    await heading(name).waitFor();
    await link("server error 100", facet("Status")).waitFor();
    assert.equal(await link(/^ok/, facet("Status")).count(), 0);
  }
  await click(link("server error 100"));
  assert.equal(new URL(page.url()).searchParams.get("filter"), 'status="server error"');
  await visit("Alerts");
  await page.getByText("This page is not limited to environment=staging.").waitFor();
});

test("Ctrl-K finds a service, a pod and a trace", async () => {
  await open("logs");
  await search("s/rep");
  await heading("ms/report").waitFor();
  await search("orders-2");
  await link("orders 1,000").first().waitFor();
  await search("d".repeat(32));
  await heading("GET /report").waitFor();
});

test("the map groups 500 services by namespace, zooms, and focuses on one's neighbors", async () => {
  await open("map", start - SECONDS);
  const map = page.getByRole("group", { name: "Service map" });
  const boxes = (count) => waitFor(async () => (await map.getByRole("link").count()) === count);
  await click(link(/^team-7 /, map));
  await click(link("Show services"));
  await boxes(27);
  const fitted = await map.boundingBox();
  assert.ok(fitted.x + fitted.width <= 1400 && fitted.y + fitted.height <= 900);
  await click(page.getByRole("button", { name: "Zoom in" }));
  assert.ok((await map.boundingBox()).width > 1.3 * fitted.width);
  await click(link(/^unit-175 /, map));
  await click(link("Focus on its neighbors"));
  await boxes(4);
  for (const name of [150, 176, 200]) await link(new RegExp(`^unit-${name} `), map).waitFor();
});

test("100,000 agents are counted, searched and paged by the node", async () => {
  const counts = {
    matching: 100_000,
    statuses: { ok: 99_000, silent: 1_000 },
    versions: { "1.0": 40, 1.1: 99_960 },
  };
  await page.route(/\/v1\/cluster\/agents\?.*limit=/, async (route) => {
    // The real node must accept the request.
    assert.ok((await route.fetch()).ok());
    const { offset, limit, ...wanted } = Object.fromEntries(new URL(route.request().url()).searchParams);
    const agents = Array.from({ length: limit }, (_, at) => {
      const agent_id = Number(offset) + at;
      return { agent_id, host: [wanted.search, wanted.version, agent_id].join("/"), status: "ok" };
    });
    await route.fulfill({ json: { agents, counts, missing: [], warnings: [] } });
  });
  await open("cluster/agents");
  await link("silent 1,000").waitFor();
  await click(link("Next"));
  await page.getByText("101 to 200 of 100,000").waitFor();
  await page.getByRole("combobox", { name: "Version" }).selectOption("1.0 (40)");
  await page.getByRole("searchbox").fill("eb-7");
  await link("eb-7/1.0/0").waitFor();
});

test(
  "everything works under the documented sub-path of nginx",
  { skip: !!process.env.METAFLOW_SEEDED_URL },
  async (t) => {
    const [port] = await freePorts(1);
    const guide = await readFile("../docs/access.md", "utf8");
    const documented = guide.split(/```\w*/).find((block) => block.includes("location /metaflow/"));
    const paths = ["client_body", "proxy", "fastcgi", "uwsgi", "scgi"].map(
      (name) => `${name}_temp_path ${name};`,
    );
    await writeFile(
      `${node.directory}/nginx.conf`,
      `daemon off; master_process off; pid nginx.pid; events {}
http { access_log off; ${paths.join(" ")}
  server { listen 127.0.0.1:${port}; ${documented.replace("http://127.0.0.1:20416", url)} } }`,
    );
    const nginx = spawn("nginx", ["-p", node.directory, "-c", "nginx.conf", "-e", "stderr"], {
      stdio: "ignore",
    });
    t.after(() => nginx.kill());
    const base = `http://127.0.0.1:${port}/metaflow/`;
    await waitFor(async () => (await fetch(base)).ok);
    page.on("request", (request) => request.url().startsWith(base) || browserErrors.push(request.url()));
    await page.goto(`${base}service/ms%2Freport?${rangeFrom(start)}`);
    await heading("ms/report").waitFor();
    await visit("Spans");
    await click(
      link("ms/report 2", facet("Service"))
        .or(link("orders 3,000", facet("Service")))
        .first(),
    );
    await click(link("Trace").first());
    await page.getByRole("treegrid").waitFor();
    await page.reload();
    await page.getByRole("treegrid").waitFor();
    const targets = await page.locator("a[href^='/']").evaluateAll((all) => all.map(({ href }) => href));
    assert.deepEqual(
      targets.filter((href) => !href.startsWith(base)),
      [],
    );
  },
);

test("a long scan is only run on request, and can be stopped", async () => {
  let isSlow = false;
  await page.route(/\/v1\/services\?/, (route) => {
    const json = { services: [], notes: [], part_seconds: 300 };
    if (route.request().url().includes("limit_scan=true")) return route.fulfill({ json });
    if (!isSlow) return route.fallback();
  });
  const [from, to] = [start - 86_400, start].map((it, at) => rangeFrom(it).split("&")[at]);
  await page.goto(`${url}/services?filter=code=200&${from}&${to}`);
  const notice = page.getByText(/^Only the last 5 /);
  await notice.waitFor();
  isSlow = true;
  await click(link("Read the whole range"));
  await link("Stop reading the rest").waitFor();
  const canceled = page.waitForEvent("requestfailed");
  isSlow = false;
  await click(link("Stop reading the rest"));
  await canceled;
  await click(link("Read the whole range"));
  await notice.waitFor({ state: "detached" });
  await link("orders").first().waitFor();
});

test("a page that is slow to load is refreshed less often", async () => {
  const { promise: isLoaded, resolve: load } = Promise.withResolvers();
  let loads = 0;
  await page.route("**/v1/explore/chart", async (route) => {
    loads += 1;
    await isLoaded;
    return route.fallback();
  });
  /** Lets this many seconds pass in the page, and returns whether that made it load again. */
  const refreshesWithin = async (seconds) => {
    await waitFor(async () => (await page.getByText("Loading …").count()) === 0, 30);
    const before = loads;
    await page.clock.runFor(seconds * 1_000);
    return waitFor(async () => loads > before, 2).then(
      () => true,
      () => false,
    );
  };
  await page.clock.install();
  await page.goto(`${url}/requests`);
  await waitFor(async () => loads > 0, 30);
  await page.clock.runFor(20_000);
  load();
  assert.deepEqual([await refreshesWithin(30), await refreshesWithin(35)], [false, true]);
});

for (const [colorScheme, width] of [
  ["light", 1400],
  ["dark", 390],
]) {
  test(`nothing is inaccessible or too wide in the ${colorScheme} theme at ${width} pixels`, async () => {
    await page.emulateMedia({ colorScheme, reducedMotion: "reduce" });
    await page.setViewportSize({ width, height: 900 });
    const button = (name) => page.getByRole("button", { name });
    for (const [path, act] of [
      ["requests?box=-_errors"],
      ["spans?view=groups"],
      ["overview"],
      ["slos"],
      ["slos/edit?service=orders"],
      [
        "logs?filter=service=odd",
        () =>
          link(/payment/)
            .click()
            .then(() => link("42").waitFor()),
      ],
      ["traceql?filter=status=error"],
      ["add-data", () => width < 900 && button("Menu").click()],
      ["map", () => button("Search").click()],
    ]) {
      await open(path);
      await page.waitForLoadState("networkidle");
      await act?.();
      const { violations } = await new AxeBuilder({ page }).analyze();
      const serious = violations.filter(({ impact }) => impact === "serious" || impact === "critical");
      assert.deepEqual(
        serious.map(({ id, nodes }) => `${path}: ${id}: ${nodes[0].html} ${nodes[0].failureSummary}`),
        [],
      );
      assert.ok((await page.evaluate(() => document.documentElement.scrollWidth)) <= width, path);
    }
  });
}

/**
 * Every page in a real browser, on the data of fleet.seed.js: it loads without errors, has the known figures,
 * is accessible, and its links open what they counted. It starts its own node and agents (METAFLOW_PROGRAM).
 */

import assert from "node:assert/strict";
import { after, before, describe, test } from "node:test";

import AxeBuilder from "@axe-core/playwright";

import { PAGES } from "../src/shared/page/pages.ts";
import { EARLIER_SECONDS, OUTAGE_SECOND, seed } from "./fleet.seed.js";
import { SECONDS } from "./seed.js";
import { launchBrowser, startNode, waitFor } from "./support.js";

/** A longer list takes seconds to count. */
const ROWS_MAX = 3_000;
const EXPLORERS = ["/requests", "/spans", "/logs"];

/**
 * `counted` names the tables, facets and other regions that must have links with a count. `tables` has some
 * cells of some rows, and `links` the names of links. `earlier` extends the time range into the past. The
 * pages that show incidents come last, so that the detector has time.
 */
const VISITS = [
  { path: "requests", counted: ["Server", "Status", "Code", "Endpoint", "Protocol"] },
  { path: "requests?view=groups&group=region,zone,host&filter=namespace=store", counted: ["Groups"] },
  { path: "spans", counted: ["Service", "Kind", "Status", "Name", "Pod"] },
  { path: "logs", counted: ["Service", "Level"] },
  { path: "logs?view=patterns", counted: ["Patterns"] },
  { path: "errors", counted: ["Failed requests"] },
  { path: "traceql?filter=status=error" },
  { path: "logql?filter=service=odd" },
  { path: `trace/${"d".repeat(32)}` },
  {
    path: "databases",
    earlier: EARLIER_SECONDS,
    counted: ["Statements", "Keys", "Operations"],
    tables: { Statements: [{ Database: "ledger", Calls: "300", Failed: "5 %", "Top callers": "checkout" }] },
  },
  {
    path: "queues",
    counted: ["Topics", "Clients"],
    tables: {
      Topics: [{ Operation: "Produce receipts", Server: "broker", Rate: "0.5/s", Failed: "20 %" }],
      Clients: [{ Client: "checkout", Server: "broker", Rate: "0.5/s", Failed: "20 %" }],
    },
  },
  {
    path: "dns",
    counted: ["Names", "Clients"],
    tables: { Names: [{ Name: "bank.test", Resolver: "resolver", Rate: "0.2/s", Failed: "25 %" }] },
  },
  {
    // 30 of the 936 packets between the regions are retransmissions.
    path: "network?rows=1.2",
    tables: {
      "Between services": [{ Client: "front", Server: "checkout", Retransmissions: "0.05/s" }],
      Hosts: [{ Client: "eu-1", Server: "us-1", Retransmissions: "0.05/s", Retransmitted: "3.21 %" }],
      Zones: [
        { Client: "eu-a", Server: "us-a", Retransmitted: "3.21 %" },
        { Client: "eu-a", Server: "eu-b", Retransmitted: "0 %" },
      ],
    },
  },
  {
    // The outage has three of the last five minutes.
    path: "kubernetes?rows=1",
    counted: ["Workloads", "Pods"],
    tables: {
      Workloads: [
        { Namespace: "store", Requests: "1.5/s", Failed: "60 %", "CPU cores": "1", Memory: "600 MB" },
      ],
      Pods: [{ Pod: "checkout-2", Host: "us-1", Requests: "0.5/s", Failed: "60 %", "CPU cores": "0.5" }],
    },
  },
  {
    path: "jvm",
    tables: {
      JVMs: [
        { Service: "checkout", Host: "eu-2", Heap: "25 %", GC: "2 %", Paused: "3 %", Threads: "40" },
        { Service: "checkout", Host: "us-1", Heap: "50 %" },
      ],
    },
  },
  { path: "hosts" },
  { path: "hosts/eu-2" },
  {
    path: "map?group=host&selected=us-1",
    links: [/^eu-2 .* 1\.75\/s/, /^us-1 .* 1\/s · 25 %, called by eu-1/],
  },
  { path: "map?group=region", links: [/^eu .* 1\.95\/s/, /^us .* 1\/s · 25 %, called by eu/] },
  { path: "map", links: [/^orders /, "Show up to 150"] },
  { path: "explore?query=free_slots" },
  { path: "profiles" },
  { path: "rule?query=free_slots" },
  { path: "dashboards" },
  { path: "panel?query=free_slots&language=promql" },
  { path: "console" },
  { path: "add-data" },
  { path: "cluster" },
  { path: "cluster/agents", counted: ["Agent status"] },
  { path: "cluster/groups/default", counted: ["Content"] },
  { path: "slos" },
  { path: "alerts", hasIncident: true },
  { path: "overview", hasIncident: true, links: [/^checkout has been failing/] },
  { path: "incidents", hasIncident: true, links: [/^checkout has been failing/] },
  {
    path: "incidents/ID",
    hasIncident: true,
    tables: { Impact: [{ Service: "checkout", Requests: "270", Failed: "270" }] },
  },
  {
    path: "services",
    hasIncident: true,
    counted: ["Service health"],
    tables: {
      Services: [{ Service: "checkout ×2", Health: "failing", "Requests/s": "1.5", Errors: "30 %" }],
    },
  },
  { path: "service/checkout", hasIncident: true, counted: ["Endpoints"] },
  { path: "service/checkout?tab=instances", hasIncident: true, counted: ["Instances"] },
  {
    path: "map?filter=namespace=store&selected=checkout",
    hasIncident: true,
    links: [/^checkout \(failing\)/],
  },
];

let browser, context, node, start;

before(async () => {
  [browser, node] = await Promise.all([launchBrowser(), startNode()]);
  // Dashboards load only the panels that are in sight.
  context = await browser.newContext({ viewport: { width: 1400, height: 1600 }, reducedMotion: "reduce" });
  context.setDefaultTimeout(Number(process.env.METAFLOW_TIMEOUT_MS ?? 30_000));
  start = await seed(node);
});
after(async () => {
  await browser?.close();
  await node?.stop();
});

async function outage() {
  let found;
  await waitFor(async () => {
    const { incidents } = await (await fetch(`${node.url}/v1/incidents?service=checkout`)).json();
    return (found = incidents.find(({ finding }) => finding.service === "checkout"));
  }, 90);
  return found;
}

const pageOf = (path) => path.split(/[/?]/)[0];

function address(path, earlier = 0) {
  const [from, to] = [start - earlier, start + SECONDS].map((time) => new Date(time * 1_000).toISOString());
  return `${node.url}/${path}${path.includes("?") ? "&" : "?"}from=${from}&to=${to}`;
}

/** Opens a tab that lasts as long as the test, and collects its errors and failed requests. */
async function newTab(t) {
  const [page, problems] = [await context.newPage(), []];
  t.after(() => page.close());
  page.on("pageerror", (error) => problems.push(`${error}`));
  page.on("console", (message) => message.type() === "error" && problems.push(message.text()));
  page.on("response", (response) => response.status() < 400 || problems.push(response.url()));
  return { page, problems };
}

async function settled(page) {
  await page.getByRole("heading", { level: 1 }).waitFor();
  await page.waitForLoadState("networkidle");
  await page.getByText("Loading …").first().waitFor({ state: "detached" });
}

/** The rows of the table whose name starts like this, each with its cells by their headings. */
const rowsOf = (page, name) =>
  page.locator(`table[aria-label^="${name}"]`).evaluate((table) => {
    const [names, ...rows] = [...table.rows].map(({ cells }) =>
      [...cells].map(({ textContent }) => textContent.trim().replace(/\s+/g, " ")),
    );
    return rows.map((cells) => Object.fromEntries(names.map((heading, at) => [heading, cells[at]])));
  });

async function wrongFigures(page, { tables = {}, links = [] }) {
  const problems = [];
  for (const [name, expected] of Object.entries(tables)) {
    const rows = await rowsOf(page, name);
    const isListed = (cells) =>
      rows.some((row) => Object.keys(cells).every((key) => row[key] === cells[key]));
    for (const cells of expected.filter((one) => !isListed(one))) {
      problems.push(`${name} lacks ${JSON.stringify(cells)}: ${JSON.stringify(rows.slice(0, 12))}`);
    }
  }
  for (const name of links) {
    if (await page.getByRole("link", { name }).count()) continue;
    problems.push(`no link ${name}: ${(await page.getByRole("main").textContent()).slice(0, 1_000)}`);
  }
  const failures = page.locator("main .failure, main section [role=alert]");
  return [...problems, ...(await failures.or(page.getByText(/^Failed to (render|load)/)).allInnerTexts())];
}

async function inaccessible(page) {
  const problems = [];
  const isFocused = (selector) => page.evaluate((own) => document.activeElement.matches(own), selector);
  // The SQL editor has the focus from the start.
  if (!(await isFocused("main *"))) {
    await page.keyboard.press("Tab");
    if (!(await isFocused("a[href='#content']"))) problems.push("the first Tab misses the skip link");
    await page.keyboard.press("Enter");
    await page.keyboard.press("Tab");
    if (!(await isFocused("main *"))) problems.push("the skip link does not lead into the page");
  }
  // The legacy mode opens no second tab, which only frames need.
  const { violations } = await new AxeBuilder({ page }).setLegacyMode().analyze();
  const serious = violations.filter(({ impact }) => ["serious", "critical"].includes(impact));
  return [
    ...problems,
    ...serious.map(({ id, nodes }) => `${id}: ${nodes[0].html} ${nodes[0].failureSummary}`),
  ];
}

/**
 * Runs in the page. A link has its count in `data-count`. Where a table links to requests without that, as
 * those of dashboards do, the count is what its row shows as calls or as a rate, which has two decimals.
 */
function countedLinks(seconds) {
  function figureOf(link) {
    if (link.dataset.count) return { count: Number(link.dataset.count), tolerance: 0 };
    const row = link.pathname === "/requests" && link.closest("tbody tr");
    const names = row ? [...row.closest("table").rows[0].cells].map((cell) => cell.textContent.trim()) : [];
    const at = names.findIndex((name) => ["Calls", "Rate", "Req/s", "Requests"].includes(name));
    const shown = at >= 0 && /^([\d.]+)(\/s)?$/.exec(row.cells[at].textContent.trim());
    const factor = names[at] === "Calls" ? 0 : seconds;
    return shown && { count: shown[1] * (factor || 1), tolerance: 0.005 * factor };
  }
  return [...document.querySelectorAll("main a[href^='/']")].flatMap((link) => {
    const region = link.parentElement.closest("[aria-label]")?.ariaLabel ?? "Content";
    const figure = figureOf(link);
    return figure ? [{ region, href: link.getAttribute("href"), ...figure }] : [];
  });
}

/** The number of rows of an explorer's list, over all its pages. */
async function explorerRows(page) {
  const list = page.locator("[aria-rowcount]");
  await list.or(page.getByText(/^No \w+ in this/)).waitFor();
  if (!(await list.count())) return 0;
  if (!(await page.getByRole("link", { name: "Older" }).count())) {
    return (await list.getAttribute("aria-rowcount")) - 1;
  }
  await page.getByText("Download").click();
  await page.getByRole("button", { name: "CSV" }).click();
  return Number((await page.getByText(/^Saved all/).innerText()).replace(/\D/g, ""));
}

async function tableRows(page) {
  await settled(page);
  const [shown] = await page.getByText(/^\s*\d+ of \d+\s+Show more/).allInnerTexts();
  return shown ? Number(/of (\d+)/.exec(shown)[1]) : page.locator("main tbody tr").count();
}

/** Follows a link, and returns the number of rows that it opens. */
async function follow(page, href) {
  const { pathname } = new URL(href, node.url);
  const isExplorer = EXPLORERS.includes(pathname);
  if (!isExplorer && pathname === new URL(page.url()).pathname) {
    // Another load could have newer incidents.
    await page.locator(`a[data-count][href="${href}"]`).press("Enter");
    await page.waitForURL((url) => url.pathname + url.search === href);
    return tableRows(page);
  }
  // A narrow window loads no facets.
  await page.setViewportSize({ width: 1000, height: 600 });
  await page.goto(node.url + href);
  return isExplorer ? explorerRows(page) : tableRows(page);
}

/** Follows the last link of each region. */
async function miscounted(page, { path, counted = [], earlier = 0 }) {
  const links = await page.evaluate(countedLinks, SECONDS + earlier);
  const listed = VISITS.filter((it) => pageOf(it.path) === pageOf(path)).flatMap((it) => it.counted ?? []);
  const unlisted = links.filter(({ region }) => !listed.some((name) => region.startsWith(name)));
  const problems = [...new Set(unlisted.map(({ region }) => `no visit follows the links of ${region}`))];
  for (const name of counted) {
    const link = links.findLast(({ region, count }) => region.startsWith(name) && count <= ROWS_MAX);
    const rows = link && (await follow(page, link.href));
    if (!link) problems.push(`${name} has no link with a count`);
    else if (!(Math.abs(rows - link.count) <= link.tolerance)) {
      problems.push(`${name}: ${link.href} has ${rows} rows, not ${link.count}`);
    }
  }
  return problems;
}

test("every page is visited", () => {
  const visited = new Set(VISITS.map(({ path }) => pageOf(path)));
  assert.deepEqual(visited, new Set(PAGES.map(({ path }) => path)));
});

test("Tab reaches every page in the side bar, and Enter moves the focus to its heading", async (t) => {
  const { page, problems } = await newTab(t);
  await page.goto(address("dashboards"));
  await settled(page);
  const focused = () => page.evaluate(() => document.activeElement.closest("header a")?.pathname);
  const missing = new Set(PAGES.filter(({ under }) => !under).map(({ path }) => `/${path}`));
  for (let left = 2 * PAGES.length; left && missing.size; left--) {
    await page.keyboard.press("Tab");
    missing.delete(await focused());
  }
  assert.deepEqual([...missing], []);
  // Its code is not loaded yet.
  await page.keyboard.press("Enter");
  await page.locator("h1:focus", { hasText: "Cluster" }).waitFor();
  assert.deepEqual(problems, []);
});

describe("a page is right and accessible, and its links open what they counted", { concurrency: 2 }, () => {
  for (const visit of VISITS) {
    test(visit.path, async (t) => {
      const incident = visit.hasIncident ? await outage() : undefined;
      const { page, problems } = await newTab(t);
      await page.goto(address(visit.path.replace("ID", incident?.id), visit.earlier));
      await settled(page);
      for (const check of [wrongFigures, inaccessible, miscounted])
        problems.push(...(await check(page, visit)));
      assert.equal(problems.length, 0, problems.join("\n"));
    });
  }
});

test("the incident starts with the outage, and its evidence leads to the service", async (t) => {
  const { id, start: detected } = await outage();
  assert.equal(detected, start + OUTAGE_SECOND);
  const { page, problems } = await newTab(t);
  await page.goto(`${node.url}/incidents/${id}`);
  const evidence = page.getByRole("list", { name: "Evidence for checkout" });
  await evidence.getByRole("link", { name: "checkout: 100% of requests fail" }).click();
  await page.getByRole("heading", { level: 1, name: "checkout" }).waitFor();
  assert.deepEqual(problems, []);
});

/**
 * Switches on the demo shop's incidents, and checks that `metaflow diagnose` names the service and the cause,
 * and that the first screen leads to the evidence. `./dev incidents` starts the demo and runs this.
 */

import assert from "node:assert/strict";
import { execFile } from "node:child_process";
import { writeFile } from "node:fs/promises";
import { after, before, test } from "node:test";
import { setTimeout } from "node:timers/promises";

import AxeBuilder from "@axe-core/playwright";

import { launchBrowser } from "./support.js";

const { env } = process;
const url = env.METAFLOW_URL;
const SHOP = /^(nginx|catalog|cart|checkout|payments|redis|postgres|stock-sync|shopper)/;
const DIAGNOSIS_SECONDS_MAX = 120;
/** A crash is reported for two minutes. */
const RECOVERY_SECONDS_MAX = 240;
const POLL_MS = 5_000;

const request = (page, text) => page.getByRole("table", { name: "Requests" }).getByText(text).first();
const marker = (page, name) => page.getByRole("img", { name }).first();

/** "Which function has become more expensive?" `since` is when the incident was switched on, in seconds. */
async function compareProfiles(page, since) {
  const at = (offset) => new Date((since + offset) * 1_000).toISOString();
  await page.goto(`${url}/profiles/catalog?from=${at(-60)}&to=${at(0)}`);
  await page.getByLabel("Compare with a baseline").selectOption("fixed");
  await page.waitForURL(/before=/);
  const before = new URL(page.url()).searchParams.get("before");
  await page.goto(`${url}/profiles/catalog?from=${at(0)}&to=${at(120)}&before=${before}`);
  await page.getByText(/^Compared with/).waitFor();
  const rows = page.getByRole("table", { name: "Functions" }).getByRole("row");
  assert.match(await rows.nth(1).innerText(), /rank_products.*\+\d/s);
}

/** "Which service is dead?" */
async function findOnMap(page) {
  // The crash is reported at once, but a shorter outage than half a minute could be a restart.
  const isDown = (all) => all.some(({ summary }) => summary.includes("payments is down"));
  await waitFor("payments is not down", DIAGNOSIS_SECONDS_MAX, isDown, stored);
  await page.goto(url);
  await page.getByRole("navigation", { name: "Pages" }).getByRole("link", { name: "Map" }).click();
  await page.getByRole("link", { name: /^payments .*down/ }).waitFor();
}

/** What the finding must say, what the page behind its first link must show, and a further task. */
const INCIDENTS = {
  lock: {
    finding: { service: /^postgres/, cause: /^lock$/, summary: /`UPDATE stock` waits for .* of stock-sync/ },
    evidence: (page) => request(page, /UPDATE stock/),
  },
  "bad-instance": {
    finding: { service: /^catalog$/, cause: /^instance$/, summary: /1 of its 2 instances/ },
    evidence: (page) => request(page, /500/),
  },
  cpu: {
    finding: { service: /^catalog$/, cause: /^cpu$/, subject: /rank_products/ },
    evidence: (page) => page.getByRole("application", { name: /Flame graph of catalog/ }),
    task: compareProfiles,
  },
  crash: {
    finding: { service: /^payments$/, cause: /^crash$/, subject: /^SIGSEGV$/ },
    evidence: (page) => marker(page, /payments was killed by SIGSEGV/),
    task: findOnMap,
  },
  oom: {
    finding: { service: /^cart$/, cause: /^out_of_memory$/ },
    evidence: (page) => marker(page, /cart ran out of memory/),
  },
  "packet-loss": {
    finding: { service: /^redis/, cause: /^network$/, summary: /packets are being lost/ },
    evidence: (page) => page.getByText("Retransmissions").first(),
  },
  "bad-deployment": {
    finding: { service: /^checkout$/, cause: /^deployment$/, subject: /^1\.1\.0$/ },
    evidence: (page) => marker(page, /checkout changed from version 1\.0\.0 to 1\.1\.0/),
  },
};

let browser;
let startedAt;

before(async () => {
  startedAt = Date.now();
  browser = await launchBrowser();
});
after(() => browser.close());

/** The findings about the shop. The agent also observes whatever else runs on this host. */
async function findings() {
  const command = ["diagnose", "--url", url, "-o", "json"];
  // The exit code is 3 if there are findings.
  const [error, output] = await new Promise((done) =>
    execFile(env.METAFLOW_PROGRAM, command, (...all) => done(all)),
  );
  assert.ok(output, error);
  return JSON.parse(output).findings.filter((it) =>
    [it.service, ...it.affected].some((name) => SHOP.test(name)),
  );
}

/** What the pages show: the findings of the detector's last round. */
const stored = async () => (await (await fetch(`${url}/v1/diagnosis?stored=true`)).json()).findings;

/** Polls until `select` returns something for the findings. */
async function waitFor(what, seconds, select, read = findings) {
  for (const end = Date.now() + seconds * 1_000; ; await setTimeout(POLL_MS)) {
    const all = await read();
    const selected = select(all);
    if (selected) return selected;
    assert.ok(Date.now() + POLL_MS < end, `${what} within ${seconds} s: ${JSON.stringify(all, null, 2)}`);
  }
}

async function staysHealthy(until) {
  for (; Date.now() < until; await setTimeout(POLL_MS)) assert.deepEqual(await findings(), []);
}

/** Opens the first screen, and reaches the evidence with one click. */
async function followEvidence({ service }, { evidence, task }, since) {
  const context = await browser.newContext({ viewport: { width: 1400, height: 900 } });
  try {
    const page = await context.newPage();
    await page.goto(url);
    const link = page
      .getByRole("list", { name: `Evidence for ${service}` })
      .getByRole("link")
      .first();
    await link.waitFor();
    await page.getByRole("table", { name: "Services" }).getByRole("rowheader", { name: service }).waitFor();
    const { violations } = await new AxeBuilder({ page }).analyze();
    assert.deepEqual(
      violations.filter(({ impact }) => ["serious", "critical"].includes(impact)),
      [],
    );
    await link.click();
    await evidence(page).waitFor();
    await task?.(page, Math.floor(since / 1_000));
  } finally {
    await context.close();
  }
}

/** "What happened last night?" An incident that is over is in the list, and has a page with its evidence. */
async function lookBack({ service, incident }) {
  const page = await browser.newPage();
  try {
    await page.goto(`${url}/incidents?last=12h`);
    const items = page.getByRole("list", { name: "Incidents" }).getByRole("listitem");
    const ended = items.filter({ has: page.locator(`a[href*="${incident}"]`) }).filter({ hasText: "ended" });
    await ended.getByRole("link").click({ timeout: RECOVERY_SECONDS_MAX * 1_000 });
    await page.getByRole("status", { name: "Status" }).getByText("ended").waitFor();
    await page.getByRole("list", { name: `Evidence for ${service}` }).waitFor();
  } finally {
    await page.close();
  }
}

for (const name of env.METAFLOW_INCIDENTS.split(" ")) {
  if (name === "healthy") {
    test("a healthy shop gives no finding", () =>
      staysHealthy(Date.now() + env.METAFLOW_HEALTHY_SECONDS * 1_000));
    continue;
  }
  test(`${name} is diagnosed, and its evidence is a click away`, async (t) => {
    const { finding } = INCIDENTS[name];
    const isExpected = (found) => Object.entries(finding).every(([key, pattern]) => pattern.test(found[key]));
    await staysHealthy(startedAt + env.METAFLOW_HISTORY_SECONDS * 1_000);
    await writeFile(env.METAFLOW_INCIDENT_FILE, name);
    let found;
    try {
      const since = Date.now();
      const isAlone = (all) => all.length === 1 && all.find(isExpected);
      found = await waitFor("no diagnosis", DIAGNOSIS_SECONDS_MAX, isAlone);
      t.diagnostic(`after ${Math.round((Date.now() - since) / 1_000)} s: ${found.summary}`);
      found = await waitFor("no incident", DIAGNOSIS_SECONDS_MAX, (all) => all.find(isExpected), stored);
      await followEvidence(found, INCIDENTS[name], since);
    } finally {
      await writeFile(env.METAFLOW_INCIDENT_FILE, "none");
      await waitFor("no recovery", RECOVERY_SECONDS_MAX, (all) => all.length === 0);
    }
    await lookBack(found);
  });
}

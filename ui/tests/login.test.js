/** Logs in with Chromium, at a node of its own (METAFLOW_PROGRAM) and a certified OpenID provider. */

import assert from "node:assert/strict";
import { execFileSync, spawn } from "node:child_process";
import { once } from "node:events";
import { mkdtemp, readFile, rm, writeFile } from "node:fs/promises";
import { createServer } from "node:https";
import { tmpdir } from "node:os";
import { join } from "node:path";
import { after, afterEach, before, beforeEach, test } from "node:test";

import AxeBuilder from "@axe-core/playwright";
import Provider from "oidc-provider";

import { freePorts, launchBrowser, waitFor } from "./support.js";

const program = process.env.METAFLOW_PROGRAM ?? "metaflow";
const cwd = await mkdtemp(join(tmpdir(), "metaflow-login-"));
const [http, grpc, providerPort] = await freePorts(3);
// These are different sites, as in production.
const [url, issuer] = [`http://127.0.0.1:${http}`, `https://localhost:${providerPort}`];
const GROUPS = { sam: ["sre"], dev: ["developers"], val: ["support"], unverified: ["sre"] };

const run = (line) =>
  execFileSync(program, [...line.split(" "), "--url", url], { cwd, encoding: "utf8" }).trim();
const token = run("ctl token create --file tokens.toml --name root --scope admin");
let browser, context, page, node, server;

async function startProvider() {
  const provider = new Provider(issuer, {
    clients: [
      { client_id: "metaflow", client_secret: "s+e/c", redirect_uris: [`${url}/login/oidc/callback`] },
    ],
    claims: { email: ["email", "email_verified"], groups: ["groups"] },
    pkce: { required: () => true },
    findAccount: (_, sub) => ({
      accountId: sub,
      claims: () => ({
        sub,
        email: `${sub}@example.com`,
        email_verified: sub !== "unverified",
        groups: GROUPS[sub],
      }),
    }),
  });
  run("ctl cert bootstrap --directory tls --node localhost");
  const [key, cert] = await Promise.all(["key", "crt"].map((it) => readFile(`${cwd}/tls/localhost.${it}`)));
  server = createServer({ key, cert }, provider.callback()).listen(providerPort, "localhost");
}

async function startNode() {
  const env = { ...process.env, NO_PROXY: "localhost" };
  node = spawn(program, ["node", "--config", "node.toml"], { cwd, env, stdio: "ignore" });
  await waitFor(() => fetch(`${url}/health/ready`).then(({ ok }) => ok));
}

async function stopNode() {
  if (node.kill("SIGTERM")) await once(node, "exit");
}

before(async () => {
  await startProvider();
  const guide = await readFile("../docs/access.md", "utf8");
  const documented = guide
    .split(/```\w*/)
    .find((block) => block.includes("\n[oidc]"))
    .replace('"https://metaflow.example"', `"${url}"\nlisten = "127.0.0.1:${http}"`)
    .replace('"https://login.example"', `"${issuer}"\nca = "tls/ca.crt"`)
    .replaceAll("/etc/metaflow", cwd);
  await writeFile(`${cwd}/oidc.secret`, "s+e/c\n");
  await writeFile(
    `${cwd}/node.toml`,
    `data_dir = "${cwd}/data"\ngrpc.listen = "127.0.0.1:${grpc}"\n${documented}`,
  );
  await startNode();
  browser = await launchBrowser();
});
after(async () => {
  await browser?.close();
  await stopNode();
  server.close();
  await rm(cwd, { recursive: true });
});

beforeEach(async () => {
  context = await browser.newContext({ ignoreHTTPSErrors: true });
  // The provider's pages import a web font.
  await context.route(/fonts\./, (route) => route.abort());
  page = await context.newPage();
});
afterEach(() => context.close());

const button = (name) => page.getByRole("button", { name });
const loaded = () => page.getByText(/No requests in this time range|Waiting for data/).waitFor();

/** The status of a request that the page sends. */
const status = (path, value) =>
  page.evaluate(
    async ([path, body]) => {
      const headers = { "Content-Type": "application/json" };
      return (await fetch(path, body && { method: "POST", headers, body })).status;
    },
    [path, JSON.stringify(value)],
  );

async function atProvider(name) {
  await page.locator("[name=login]").fill(name);
  await page.locator("[name=password]").fill("any");
  await button("Sign-in").click();
  await button("Continue").click();
}

async function singleSignOn(name) {
  await page.goto(`${url}/services?last=1h`);
  await button("single sign-on").click();
  await atProvider(name);
}

for (const [name, role, expected] of [
  ["sam", "admin", [200, 200]],
  ["dev", "editor", [200, 403]],
  ["val", "viewer", [403, 403]],
]) {
  test(`a group gives the role ${role}, and the login returns to the page`, async () => {
    await singleSignOn(name);
    await loaded();
    assert.equal(page.url(), `${url}/services?last=1h`);
    await page.getByTitle(`user:${name}@example.com (${role})`).waitFor();
    const silence = { add_silence: { matchers: 'service="a"', seconds: 60 } };
    assert.deepEqual([await status("/v1/alerts", silence), await status("/v1/tokens")], expected);
    run(`ctl session revoke user:${name}@example.com --token ${token}`);
    await page.reload();
    await button("single sign-on").waitFor();
  });
}

for (const [name, reason] of [
  ["stranger", "[roles]"],
  ["unverified", "has not verified"],
]) {
  test(`the user ${name} is refused with the reason`, async () => {
    await singleSignOn(name);
    await page.getByText(reason).waitFor();
    assert.equal(await status("/v1/status"), 401);
  });
}

test("a login that started in another browser is refused", async () => {
  const started = await fetch(`${url}/login/oidc`, { redirect: "manual" });
  await page.goto(`${url}/login/oidc`);
  await page.goto(started.headers.get("location"));
  await atProvider("sam");
  await page.getByText("did not start in this browser").waitFor();
  assert.equal(await status("/v1/status"), 401);
});

test("another site cannot run a query by way of the login", async () => {
  await singleSignOn("sam");
  await loaded();
  await page.goto(`${issuer}/jwks-missing`);
  const link = `${url}/login/oidc?${new URLSearchParams({ next: "/console?sql=SELECT+1" })}`;
  await page.evaluate((link) => location.assign(link), link);
  await page.getByText("This link comes from another site").waitFor();
});

test("a token gives a session that scripts cannot read, and that lasts until the logout", async () => {
  await page.goto(url);
  await page.getByRole("dialog").waitFor();
  assert.deepEqual((await new AxeBuilder({ page }).include("dialog[open]").analyze()).violations, []);
  for (const entered of ["wrong", token]) {
    await page.getByLabel("Token", { exact: true }).fill(entered);
    await button("with the token").click();
    if (entered === "wrong") await page.getByText("the token is unknown").waitFor();
  }
  await loaded();
  assert.deepEqual(await page.evaluate(() => [document.cookie, sessionStorage.length]), ["", 0]);
  await stopNode();
  await startNode();
  await page.reload();
  await loaded();
  await button("Log out").click();
  await button("with the token").waitFor();
});

test("a link logs in without a click, and leaves the address bar", async () => {
  await page.goto(run(`login --token ${token}`));
  await loaded();
  assert.doesNotMatch(page.url(), /login/);
});

/** What the tests that run against real nodes share. */

import { spawn } from "node:child_process";
import { once } from "node:events";
import { mkdtemp, rm, writeFile } from "node:fs/promises";
import { createServer } from "node:net";
import { tmpdir } from "node:os";
import { join } from "node:path";

import { chromium } from "playwright-core";

/** Starts Chromium. It resolves no other host, or the demo's agent would report its background lookups. */
export function launchBrowser() {
  const rules = "MAP * ~NOTFOUND, EXCLUDE localhost, EXCLUDE 127.0.0.1";
  const args = ["--no-sandbox", `--host-resolver-rules=${rules}`];
  return chromium.launch({ executablePath: "/usr/bin/chromium", args });
}

export async function freePorts(count) {
  const servers = Array.from({ length: count }, () => createServer().listen(0, "127.0.0.1"));
  await Promise.all(servers.map((server) => once(server, "listening")));
  const ports = servers.map((server) => server.address().port);
  await Promise.all(servers.map((server) => new Promise((closed) => server.close(closed))));
  return ports;
}

export async function waitFor(condition, seconds = 60) {
  for (const end = Date.now() + seconds * 1_000; Date.now() < end;) {
    if (await condition().catch(() => false)) return;
    await new Promise((resolve) => setTimeout(resolve, 100));
  }
  throw new Error(`timed out after ${seconds} s: ${condition}`);
}

/** Starts an empty node (METAFLOW_PROGRAM) on free ports. `stop` removes its data. */
export async function startNode({ tokensFile } = {}) {
  const directory = await mkdtemp(join(tmpdir(), "metaflow-page-"));
  const [http, grpc, gossip] = await freePorts(3);
  const listen = (part, port) => `[${part}]\nlisten = "127.0.0.1:${port}"\n`;
  const login = tokensFile ? `tokens_file = "${tokensFile}"\n` : "";
  const settings = [listen("http", http) + login, listen("grpc", grpc), listen("cluster", gossip)];
  await writeFile(join(directory, "node.toml"), [`data_dir = "${directory}/data"`, ...settings].join("\n"));
  const url = `http://127.0.0.1:${http}`;
  let child;
  const node = {
    url,
    grpc,
    directory,
    async start() {
      const program = process.env.METAFLOW_PROGRAM ?? "metaflow";
      const env = { ...process.env, METAFLOW_TEST_CLOCKS: directory };
      child = spawn(program, ["node", "--config", join(directory, "node.toml")], { stdio: "ignore", env });
      await waitFor(() => fetch(`${url}/health/ready`).then(({ ok }) => ok));
    },
    /** Starts the detector and the built-in rules, which otherwise wait for a minute. */
    endWarmUp: () => writeFile(join(directory, "uptime"), "3600"),
    async kill(signal) {
      if (child.kill(signal)) await once(child, "exit");
    },
    async stop() {
      await node.kill("SIGTERM");
      await rm(directory, { recursive: true });
    },
  };
  await node.start().catch((error) => node.stop().then(() => Promise.reject(error)));
  return node;
}

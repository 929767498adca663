/** Access to the node under test, which runs the demo's traffic. */

import assert from "node:assert/strict";
import { setTimeout } from "node:timers/promises";

export const url = process.env.METAFLOW_URL ?? "http://127.0.0.1:20416";

/** Fetches a path, by POST if there is a body. Returns the text of a successful response. */
export async function request(path, body, headers) {
  const response = await fetch(url + path, body && { method: "POST", body, headers });
  const text = await response.text();
  assert.ok(response.ok, `${path}: ${response.status} ${text}`);
  return text;
}

export async function sql(sql) {
  return JSON.parse(await request("/v1/query/", new URLSearchParams({ sql }))).result.values;
}

/** Sends log lines in Loki's format, from this moment. */
export function sendLogs(stream, ...lines) {
  const values = lines.map((line) => [`${Date.now()}000000`, line]);
  const headers = { "Content-Type": "application/json" };
  return request("/loki/api/v1/push", JSON.stringify({ streams: [{ stream, values }] }), headers);
}

/** Repeats a check until it passes, because rows take a while to be stored. */
export async function eventually(check, seconds = 180) {
  for (const end = Date.now() + seconds * 1_000; ; await setTimeout(500)) {
    try {
      return await check();
    } catch (error) {
      if (Date.now() > end) throw error;
    }
  }
}

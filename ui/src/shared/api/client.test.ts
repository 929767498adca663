import { afterEach, expect, test, vi } from "vitest";

import { get, query } from "./client";
import { healthForMap } from "./diagnosis";
import { partial } from "./partial.svelte";

vi.mock("../state/clock.svelte", () => ({ clock: { sync() {} } }));
vi.mock("../state/preferences.svelte", () => ({ preferences: { zone: "UTC" } }));
vi.mock("./session.svelte", () => ({ session: {} }));
afterEach(() => void vi.unstubAllGlobals());

const respond = (body: unknown) => vi.stubGlobal("fetch", async () => Response.json(body));

test("a partial result stays flagged when a complete or a delayed one follows", async () => {
  const message = "partial result: the store of region us is unreachable";
  const result = { columns: [], values: [] };
  respond({ DESCRIPTION: `${message}; a note`, result, partial: { missing_regions: ["us"], message } });
  expect((await query("SELECT")).notes).toEqual(["a note"]);
  respond({ services: [] });
  await get("/v1/top");
  respond({ partial: { missing_regions: [], message: "storage is 20 s behind" } });
  await get("/v1/objectives");
  expect(partial.message).toBe(message);
});

test("only the node's own timeout ends a query, in any language", async () => {
  const timeout = vi.spyOn(AbortSignal, "timeout");
  respond({});
  for (const path of ["/v1/top", "/api/v1/query", "/loki/api/v1/query", "/tempo/api/search", "/v1/tokens"]) {
    await get(path);
  }
  expect(timeout.mock.calls.map(([ms]) => ms > 3_600_000)).toEqual([true, true, true, true, false]);
});

test("a 64-bit integer keeps its digits", async () => {
  const values = "[[12345678901234567891, 1e300, 1800000000000000]]";
  const body = `{"DESCRIPTION": "", "result": {"columns": ["key", "large", "time"], "values": ${values}}}`;
  vi.stubGlobal("fetch", async () => new Response(body));
  expect((await query("SELECT")).rows).toEqual([{ key: "12345678901234567891", large: 1e300, time: 1.8e15 }]);
});

test("a map says if the health of its services is unknown or incomplete", async () => {
  const notes = async () => (await healthForMap({ last: 900 }, "", new AbortController().signal)).notes;
  respond({ services: [], notes: ["failed to read exits"] });
  expect(await notes()).toEqual(["failed to read exits"]);
  vi.stubGlobal("fetch", async () => new Response("the store is down", { status: 503 }));
  expect(await notes()).toEqual(["the health of services is unknown: the store is down"]);
});

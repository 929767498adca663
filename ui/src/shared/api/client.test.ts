import { afterEach, expect, test, vi } from "vitest";

import { get, query } from "./client";
import { partial } from "./partial.svelte";

vi.mock("../state/clock.svelte", () => ({ clock: { sync() {} } }));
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

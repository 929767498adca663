import { expect, test } from "vitest";

import { LOGS, REQUESTS } from "../signals";
import { loadPage, relativeTo, ROWS_MAX } from "./list";

/** Loads a list of requests that came at a rate for some seconds. `read` has each statement's range. */
async function load(last: number, rate: number, lasted: number, order = "-time", lag = 0) {
  const read: number[] = [];
  const query = async (sql: string) => {
    read.push(last - Number(/start_time >= (\d+)/.exec(sql)?.[1] ?? 0));
    const length = Math.min(Math.min(Math.max(read.at(-1)! - lag, 0), lasted) * rate, ROWS_MAX + 1);
    const rows = Array.from({ length }, (_, at) => ({ key_0: (last - at / rate) * 1e6 }));
    return { columns: ["key_0"], notes: [], rows };
  };
  const listing = { signal: REQUESTS, time: { last }, filter: "", columns: [], order };
  return { ...(await loadPage(query, listing, { from: 0, to: last })), read };
}

test.each([
  [100, "-time", [20]],
  [2, "-time", [20, 400]],
  [0.1, "-time", [20, 900]],
  [0, "-time", [20, 160, 900]],
  [100, "-duration", [900]],
])("at %d requests per second, the list by %s reads %j seconds", async (rate, order, expected) => {
  const { entries, next, read } = await load(900, rate, Infinity, order);
  expect(read).toEqual(expected);
  expect(entries.length).toBe(Math.min(900 * rate, ROWS_MAX));
  expect(next !== undefined).toBe(900 * rate > ROWS_MAX);
});

test("a burst that does not fill a page is not read again and again", async () => {
  const { entries, read } = await load(30 * 86_400, 2, 90);
  expect(read).toEqual([20, 400, 3_600, 30 * 86_400]);
  expect(entries.length).toBe(180);
});

test("the list does not read the whole range while ingestion is behind", async () => {
  expect((await load(30 * 86_400, 100, Infinity, "-time", 300)).read).toEqual([20, 160, 1_280]);
  expect((await load(30 * 86_400, 0, Infinity)).read).toEqual([20, 160, 1_280, 30 * 86_400]);
});

test("a position from a link cannot add SQL", () => {
  expect(relativeTo(LOGS.keys, "1-2-3-4 OR 1", "<=")).toEqual([]);
});

test("a busy log's latest lines do not need the whole range", async () => {
  const statements: string[] = [];
  const query = async (sql: string) => {
    statements.push(sql);
    return { columns: ["key_0"], notes: [], rows: Array.from({ length: 11 }, (_, key_0) => ({ key_0 })) };
  };
  const time = { from: 0, to: 86_400 };
  await loadPage(query, { signal: LOGS, time, filter: "", columns: [] }, time, 10);
  expect(statements).toEqual([expect.stringContaining(" time >= 85500 ")]);
});

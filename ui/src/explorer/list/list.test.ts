import { expect, test } from "vitest";

import { LOGS, REQUESTS } from "../signals";
import { loadPage, relativeTo, ROWS_MAX } from "./list";

test.each([
  [100, "-time", [20]],
  [2, "-time", [20, 400]],
  [0.1, "-time", [20, 900]],
  [0, "-time", [20, 900]],
  [100, "-duration", [900]],
])("at %d requests per second, the list by %s reads %j seconds", async (rate, order, expected) => {
  const read: number[] = [];
  const query = async (sql: string) => {
    read.push(900 - Number(/start_time >= (\d+)/.exec(sql)?.[1] ?? 0));
    return { columns: [], notes: [], rows: Array(Math.min(read.at(-1)! * rate, ROWS_MAX + 1)).fill({}) };
  };
  const listing = { signal: REQUESTS, time: { last: 900 }, filter: "", columns: [], order };
  const { entries, next } = await loadPage(query, listing, { from: 0, to: 900 });
  expect(read).toEqual(expected);
  expect(entries.length).toBe(Math.min(900 * rate, ROWS_MAX));
  expect(next !== undefined).toBe(900 * rate > ROWS_MAX);
});

test("a position from a link cannot add SQL", () => {
  expect(relativeTo(LOGS.keys, "1-2-3-4 OR 1", "<=")).toEqual([]);
});

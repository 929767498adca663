import { expect, test } from "vitest";

import { LOGS } from "../signals";
import { loadPage, relativeTo } from "./list";

/** Loads ten lines of a log that has this many. */
async function load(length: number, order?: string, start?: string) {
  let sql = "";
  const query = async (statement: string) => {
    sql = statement;
    return { columns: ["key_0"], notes: [], rows: Array.from({ length }, (_, key_0) => ({ key_0 })) };
  };
  const listing = { signal: LOGS, time: { last: 900 }, filter: "", columns: [], order, start };
  return { ...(await loadPage(query, listing, 10)), sql };
}

test("only a list with further rows has a next page", async () => {
  expect((await load(11)).next).toBeDefined();
  expect((await load(10)).next).toBeUndefined();
});

test("a later page bounds its time, so that the node reads only the rows just before it", async () => {
  const [start, bound] = ["1700000000000001-2-3-4", "end_time <= 1700000000000001"];
  expect((await load(11, "-time", start)).sql).toContain(bound);
  expect((await load(11, "time", start)).sql).not.toContain(bound);
  expect(relativeTo(["response_duration", "time"], "5-6", "<=")).toHaveLength(1);
});

test("a position from a link cannot add SQL", () => {
  expect(relativeTo(LOGS.keys, "1-2-3-4 OR 1", "<=")).toEqual([]);
});

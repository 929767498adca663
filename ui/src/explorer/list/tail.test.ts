import { expect, test } from "vitest";

import type { Schema } from "../../shared/api/types";
import { LOGS } from "../signals";
import { loadTail, type TailPage } from "./tail";

test("a tail adds late rows on top, and says how many it has skipped", async () => {
  const listing = { signal: LOGS, time: { last: 900 }, filter: "", columns: [] };
  const requests: Schema["TailRequest"][] = [];
  const load = (times: number[], skipped: number, previous?: TailPage) => {
    const poll = async (request: Schema["TailRequest"]) => {
      const cursor = `after ${requests.push(request)}`;
      return { columns: ["key_0"], values: times.map((time) => [time]), skipped, cursor };
    };
    return loadTail(poll, listing, previous);
  };
  const first = await load([30, 20], 0);
  expect(first.notes).toEqual([]);
  const last = await load([], 0, await load([40], 700, await load([10], 500, first)));
  expect(last.entries.map(({ time }) => time)).toEqual([40, 10, 30, 20]);
  expect(last.notes).toEqual(["skipped 1,200 rows that arrived too fast; narrow the filter"]);
  expect(requests.map(({ cursor }) => cursor)).toEqual([undefined, "after 1", "after 2", "after 3"]);
  expect(requests.map(({ sql }) => sql.includes("WHERE"))).toEqual([true, false, false, false]);
});

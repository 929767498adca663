import { expect, test, vi } from "vitest";

import { post } from "../../shared/api/client";
import { LOGS } from "../signals";
import { loadTail, type TailPage } from "./tail";

vi.mock("../../shared/api/client", () => ({ post: vi.fn() }));

test("a tail adds late rows on top, and says how many it has skipped", async () => {
  const listing = { signal: LOGS, time: { last: 900 }, filter: "", columns: [] };
  const { calls } = vi.mocked(post).mock;
  const load = (times: number[], skipped: number, previous?: TailPage) => {
    const rows = times.map((time) => ({ id: `${time}`, time, trace: "", values: [] }));
    vi.mocked(post).mockResolvedValueOnce({ rows, skipped, notes: [], cursor: `after ${calls.length + 1}` });
    return loadTail(listing, previous);
  };
  const first = await load([30, 20], 0);
  expect(first.notes).toEqual([]);
  const last = await load([], 0, await load([40], 700, await load([10], 500, first)));
  expect(last.entries.map(({ time }) => time)).toEqual([40, 10, 30, 20]);
  expect(last.notes).toEqual(["skipped 1,200 rows that arrived too fast; narrow the filter"]);
  const cursors = calls.map(([, request]) => (request as { cursor?: string }).cursor);
  expect(cursors).toEqual([undefined, "after 1", "after 2", "after 3"]);
});

import { expect, test } from "vitest";

import type { Row } from "../shared/api/rows";
import { loadHeat, loadList } from "./load";
import { EDGES, ROWS_MAX } from "./requests";

const answering = (rows: (sql: string) => Row[]) => async (sql: string) => ({
  columns: [],
  rows: rows(sql),
  notes: [],
});

test.each([
  [100, "-time", [20]],
  [5, "-time", [20, 400]],
  [0.1, "-time", [20, 900]],
  [0, "-time", [20, 900]],
  [100, "-duration", [900]],
])("at %d requests per second, the list by %s reads %j seconds", async (rate, order, expected) => {
  const read: number[] = [];
  const query = answering((sql) => {
    read.push(900 - Number(/start_time >= (\d+)/.exec(sql)?.[1] ?? 0));
    return Array<Row>(Math.min(read.at(-1)! * rate, ROWS_MAX)).fill({});
  });
  const { rows } = await loadList(query, { from: 0, to: 900 }, { last: 900 }, "", undefined, order);
  expect(read).toEqual(expected);
  expect(rows.length).toBe(Math.min(900 * rate, ROWS_MAX));
});

test("many requests are drawn from histograms, unless the filter needs single ones", async () => {
  const counts = EDGES.map((edge, at) => [`up_to_${at}`, 90 * Number(edge > 700) + 4 * Number(edge > 7_000)]);
  const load = (requests: number, filter: string) =>
    loadHeat(
      answering(() => [{ requests, t: 0, errors: 3, ...Object.fromEntries(counts) }]),
      { last: 900 },
      filter,
    );
  expect(await load(1e7, "server=shop")).toMatchObject({
    isEstimated: true,
    heat: { edges: [562, 1000, 1778, 3162, 5623, 10_000], counts: [[90, 0, 0, 0, 4]], errors: [3] },
  });
  for (const exact of [load(1e3, ""), load(1e7, "code=500"), load(1e7, "shop")]) {
    expect((await exact).sql).toContain("FROM requests");
  }
});

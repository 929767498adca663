import { expect, test } from "vitest";

import { REQUESTS } from "../signals";
import { EDGES, heat, loadHeat, slowest } from "./heat";

test("the heat map trims empty rows and finds the slowest requests", () => {
  const map = heat([
    { t: 0, bound: 562, requests: 90, errors: 1 },
    { t: 0, bound: 5_623, requests: 4, errors: 0 },
    { t: 10, bound: 562, requests: 6, errors: 0 },
    { t: 10, bound: 0, requests: 2, errors: 2 },
  ]);
  expect(map.edges.map((edge) => edge)).toEqual([562, 1000, 1778, 3162, 5623, 10_000]);
  expect(map.counts).toEqual([
    [90, 0, 0, 0, 4],
    [6, 0, 0, 0, 0],
  ]);
  expect(map.width).toBe(10);
  expect(slowest(map, 0.05)).toEqual({ least: 1000 });
  expect(slowest(map, 0.01)).toEqual({ least: 5623 });
});

test("many requests are drawn from histograms, unless the filter needs single ones", async () => {
  const counts = EDGES.map((edge, at) => [`up_to_${at}`, 90 * Number(edge > 700) + 4 * Number(edge > 7_000)]);
  const load = (requests: number, filter: string, last = 900) =>
    loadHeat(
      async () => ({
        columns: [],
        notes: [],
        rows: [{ requests, t: 0, errors: 3, ...Object.fromEntries(counts) }],
      }),
      { signal: REQUESTS, time: { last }, filter },
    );
  expect(await load(1e7, "server=shop")).toMatchObject({
    isEstimated: true,
    heat: { edges: [562, 1000, 1778, 3162, 5623, 10_000], counts: [[90, 0, 0, 0, 4]], errors: [3] },
  });
  // Only whole hours can come from the hourly rollups.
  expect((await load(1e7, "", 86_400)).sql).toContain("time(time, 3600,");
  for (const exact of [load(1e3, ""), load(1e7, "code=500"), load(1e7, "shop")]) {
    expect((await exact).sql).toContain("FROM requests");
  }
});

test.each([
  ["namespace=shop", 1e4, "application_map", "client side"],
  ["namespace=shop", 1e6, "application_map", "client side"],
  ["zone=a", 1e6, "application", "server side"],
  ["endpoint=/cart", 1e4, "application", "server side"],
  ["server=shop", 1e4, "requests", "server side"],
  ["endpoint=/healthz", 0, "requests", "server side"],
])("on a large fleet, %s with %d requests is drawn from %s", async (filter, matching, table, side) => {
  const query = async (sql: string) => ({
    columns: [],
    notes: [],
    rows: [{ requests: sql.includes(" = '") ? matching : 1e7 }],
  });
  expect(await loadHeat(query, { signal: REQUESTS, time: { last: 900 }, filter })).toMatchObject({
    sql: expect.stringMatching(`FROM ${table}\\s`),
    side,
  });
});

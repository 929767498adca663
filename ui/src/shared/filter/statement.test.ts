import { expect, test } from "vitest";

import {
  bucketSeconds,
  CLOSED,
  queryRequests,
  rangeOf,
  where,
  withRates,
  withRatesByTime,
} from "./statement";

test("WHERE combines the time range, the filter and extra conditions", () => {
  expect(where({ last: 300 }, "host=a", "x = 1")).toBe("WHERE time > now() - 300 AND host = 'a' AND x = 1");
  expect(where({ last: 900 })).toBe("WHERE time >= toStartOfMinute(now() - 900)");
  expect(where({ last: 86_400 })).toBe(
    "WHERE time >= toStartOfHour(now() - 86400, 'UTC') AND time < closedUntil()",
  );
  expect(where({ from: 10.5, to: 20.5 })).toBe("WHERE time >= 10 AND time < 21");
  expect(where({ from: 10, to: 15 })).toBe("WHERE time >= 10 AND time < 15");
  expect(where({ from: 10, to: 10 })).toBe("WHERE time >= 10 AND time < 11");
});

test("buckets have round widths, and never exceed the requested count", () => {
  expect(bucketSeconds({ last: 900 }, 30)).toBe(30);
  expect(bucketSeconds({ last: 3_600 }, 100)).toBe(60);
  expect(bucketSeconds({ last: 30 }, 100)).toBe(1);
});

test("a rate's window starts at the first request but is at least a minute", () => {
  const rate = (first: number) => {
    const rows = [
      { requests: 1200, first },
      { requests: 0, first: 990 },
    ];
    return withRates({ columns: [], rows, notes: [] }, { from: 0, to: 1000 }).rows[0]?.rate;
  };
  expect(rate(0)).toBe(1.2);
  expect(rate(880)).toBe(10);
  expect(rate(999)).toBe(20);
});

test("a service that starts late has the same rate alone as among others", async () => {
  const range = { from: 0, to: 1000 };
  const late = { requests: 900, first: 910 };
  const query = async (sql: string) => {
    const rows = sql === "alone" ? [late] : [late, { requests: 1, first: 100 }];
    return { columns: [], rows, notes: [] };
  };
  for (const sql of ["alone", "among others"]) {
    expect(withRates(await queryRequests(query, sql, range, range), range).rows[0]?.rate).toBe(1);
  }
});

test("a new system has the same rate in a range that is read by the hour", async () => {
  const range = { from: 0, to: 3_603_300 };
  const query = async (sql: string) => ({
    columns: [],
    rows: [{ requests: 3_000, first: sql.includes("time >= 3600000") ? 3_603_000 : 3_600_000 }],
    notes: [],
  });
  for (const isFiltered of [false, true]) {
    const found = await queryRequests(query, "by the hour", range, range, { isFiltered });
    expect(withRates(found, range).rows[0]?.rate).toBe(10);
  }
});

test("partial buckets are prorated", () => {
  const rows = [100, 110, 120, 130].map((t) => ({ t, requests: 10 }));
  const cut = withRatesByTime({ columns: [], rows, notes: [] }, { from: 105, to: 131 });
  expect(cut.rows.map((row) => [row.t, row.rate])).toEqual([
    [100, 2],
    [110, 1],
    [120, 1],
  ]);
});

test("a new service has a rate in a long range", () => {
  const rows = [0, 0, 600].map((requests, at) => ({ t: 7_200 * at, requests }));
  const cut = withRatesByTime({ columns: [], rows, notes: [] }, { from: 0, to: 14_700 });
  expect(cut.rows.map((row) => row.rate)).toEqual([0, 0, 2]);
});

test("a wide bucket's rate leaves out the time before the agents started", () => {
  const rows = [0, 0, 600].map((requests, at) => ({
    t: 7_200 * at,
    requests,
    observed: requests ? 300 : null,
  }));
  const cut = withRatesByTime({ columns: [], rows, notes: [] }, { from: 0, to: 20_300 });
  expect(cut.rows.map((row) => row.rate)).toEqual([0, 0, 2]);
});

test("steady traffic has a steady rate, however much of the last seconds has arrived", () => {
  for (const [width, sql] of [
    [1, ""],
    [10, ""],
    [60, ""],
    [300, ""],
    [120, CLOSED],
    [900, CLOSED],
  ] as const) {
    for (let now = 9_000; now < 9_000 + Math.max(width, 60); now++) {
      for (const delay of sql ? [12, 30] : [0, 3, 8]) {
        const end = sql ? Math.floor((now - delay) / 60) * 60 : now - delay;
        const starts = [3, 2, 1, 0].map((ago) => (Math.floor(now / width) - ago) * width);
        const rows = starts.map((t) => ({ t, requests: Math.max(Math.min(t + width, end) - t, 0) }));
        const range = rangeOf(sql, { from: 0, to: now - 8, until: now });
        for (const { rate } of withRatesByTime({ columns: [], rows, notes: [] }, range).rows) {
          expect(Math.abs(Number(rate) - 1), `${width} ${now} ${delay}`).toBeLessThanOrEqual(0.101);
        }
      }
    }
  }
});

import { expect, test } from "vitest";

import { scannedPart, type Scan } from "./scan";

const NOW = 100_000;
const DAY = { last: 86_400 };

/** A store with this many raw rows per second, a thousandth of which belong to any one service. */
const store = (rate: number) => async (sql: string) => ({
  columns: [],
  notes: [],
  rows: [{ stored: (300 * rate) / (sql.includes("auto_service") ? 1_000 : 1) }],
});

test.each<[Partial<Scan>, number, object | undefined]>([
  [{ filter: "zone=a", pairs: "auto_service" }, 4_000, { last: 900 }],
  [{ pairs: "host" }, 1_000, { last: 3_600 }],
  [{ pairs: "host", time: { from: 0, to: 90_000 } }, 1_000, { from: 86_400, to: 90_000 }],
  [{ filter: "host_0=a" }, 4_000, { last: 900 }],
  [{ filter: "orders", scope: "requests" }, 20_000, { last: 300 }],
  [{ filter: "orders", scope: "requests" }, 5_000, { last: 900 }],
  [{ filter: "orders", scope: "requests", time: { last: 900 } }, 20_000, { last: 300 }],
  [{ filter: "status=ok code!=404 duration>1ms trace~a" }, 20_000, { last: 300 }],
  [{ filter: "client=cron orders", scope: "requests" }, 20_000, { last: 300 }],
  [{ pairs: "host", time: { from: 0, to: 2 * NOW } }, 4_000, { from: NOW - 900, to: NOW }],
  // Few rows.
  [{ filter: "orders", scope: "requests", time: { last: 900 } }, 5_000, undefined],
  [{ pairs: "host" }, 50, undefined],
  [{ pairs: "host" }, 0, undefined],
  [{ filter: "server=cart orders", scope: "requests" }, 20_000, undefined],
  // Rollups or an index.
  [{ filter: "code=5xx" }, 1e6, undefined],
  [{ filter: "namespace=shop", pairs: "auto_service" }, 1e6, undefined],
  [{ filter: "zone=a orders" }, 1e6, undefined],
  [{ filter: "trace=abc", scope: "requests" }, 1e6, undefined],
  [{ filter: "x_request_id=abc", scope: "requests" }, 1e6, undefined],
  [{ filter: "orders", scope: "logs" }, 1e6, undefined],
])("%j at %d rows per second is limited to %j", async (scan, rate, expected) => {
  expect(await scannedPart(store(rate), { time: DAY, filter: "", ...scan }, NOW)).toEqual(expected);
});

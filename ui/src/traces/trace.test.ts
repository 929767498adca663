import { expect, test } from "vitest";

import type { Row } from "../shared/api/rows";
import { criticalPath, operations, selfTime, total, tracePath } from "./criticalPath";
import { similarRuns, attributes, hop, serverObservation, spans, thrown } from "./trace";
import { boxes, marks } from "./traceBoxes";

type Seen = [parent: number, reason: string, point: string, server: string, start: number, end: number];

const hops = (...seen: Seen[]) =>
  seen.map(([parent_id, reason, tap_side, auto_service_1, start_time_us, end_time_us], at) =>
    hop({
      _id: `${at}`,
      parent_id,
      reason,
      tap_side,
      auto_service_1,
      service_uname: tap_side === "c-p" ? "client" : auto_service_1,
      start_time_us,
      end_time_us,
      signal_source: 3,
      endpoint: "/",
      request_type: "GET",
    } satisfies Row),
  );

/** shop calls stock twice, the second time concurrently with pay. */
const SHOP = hops(
  [-1, "", "c-p", "shop", 0, 100],
  [0, "tcp_seq", "s-p", "shop", 2, 98],
  [1, "syscall", "c-p", "stock", 10, 30],
  [2, "tcp_seq", "s-p", "stock", 12, 28],
  [1, "syscall", "c-p", "stock", 40, 60],
  [1, "event_loop", "c-p", "pay", 40, 90],
);

test("a request's observations merge into one span, attributed to the server", () => {
  const found = spans(SHOP, false);
  expect(found.map(({ service, level, hops }) => [service, level, hops.length])).toEqual([
    ["shop", 0, 2],
    ["stock", 1, 2],
    ["stock", 1, 1],
    ["pay", 1, 1],
  ]);
  expect(serverObservation(found[0]!)?.start).toBe(2);
  expect(spans(SHOP, true).map(({ service, level }) => `${service} ${level}`)).toEqual([
    "client 0",
    "shop 1",
    "client 2",
    "stock 3",
    "client 2",
    "client 2",
  ]);
});

test("a span merges the attributes of all its observations", () => {
  const [client, server] = hops([-1, "", "c-p", "db", 0, 9], [0, "tcp_seq", "s-p", "db", 1, 8]);
  client!.row.attribute = '{"db.response.returned_rows":"5"}';
  server!.row.attribute = '{"db.namespace":"2","db.response.returned_rows":"5"}';
  expect(attributes(spans([client!, server!], false)[0]!)).toEqual([
    ["db.namespace", "2"],
    ["db.response.returned_rows", "5"],
  ]);
  expect(attributes(spans(SHOP, false)[0]!)).toEqual([]);
});

test("the critical path covers each moment once and excludes spans that were not awaited", () => {
  const all = spans(SHOP, false);
  const segments = criticalPath(all[0]!);
  expect(segments.reduce((sum, { from, to }) => sum + to - from, 0)).toBe(100);
  expect(
    operations(all, segments).map(({ service, count, spent, transit }) => [service, count, spent, transit]),
  ).toEqual([
    ["pay", 1, 50, 0],
    ["shop", 1, 26, 4],
    ["stock", 2, 16, 4],
  ]);
});

test("a slow client is not charged to the server, but the server's socket queue is", () => {
  const seen = hops(
    [-1, "", "c-p", "db", 0, 1_000],
    [0, "tcp_seq", "local", "db", 5, 61],
    [1, "tcp_seq", "s-p", "db", 45, 60],
  );
  const all = spans(seen, false);
  expect(operations(all, criticalPath(all[0]!))).toMatchObject([{ spent: 55, transit: 945 }]);
});

test("clock skew does not lengthen the critical path", () => {
  const [root] = spans(hops([-1, "", "s-p", "a", 10, 20], [0, "syscall", "c-p", "b", 5, 25]), false);
  expect(criticalPath(root!)).toMatchObject([{ from: 10, to: 20, span: { service: "b" } }]);
});

test("consecutive similar spans form a run that a different span ends", () => {
  const query = (at: number, server = "db"): Seen => [0, "syscall", "c-p", server, at * 10, at * 10 + 5];
  const servers = ["db", "db", "cache", "db", "db", "db", "db", "db", "db"];
  const seen = servers.map((server, at) => query(at, server));
  const all = spans(hops([-1, "", "s-p", "shop", 0, 100], ...seen), false);
  const [[first, others] = []] = similarRuns(all);
  expect([similarRuns(all).size, first?.start, others?.length]).toEqual([1, 30, 5]);
});

test("boxes in a row never overlap", () => {
  const rows = boxes(spans(SHOP, false), new Map());
  expect(rows.map((row) => row.map(({ from, to }) => [from, to]))).toEqual([
    [[0, 100]],
    [
      [10, 30],
      [40, 60],
    ],
    [[40, 90]],
  ]);
});

test("thousands of adjacent segments are merged", () => {
  const [span] = spans(SHOP, false);
  const segments = Array.from({ length: 5_000 }, (_, at) => ({ span: span!, from: at * 2, to: at * 2 + 1 }));
  expect(marks(segments, { from: 0, to: 10_000 })).toEqual([{ left: 0, width: expect.closeTo(0.9999) }]);
});

test("self time is that without a running child, on the critical path or not", () => {
  const child = (start: number, end: number): Seen => [0, "syscall", "s-p", "b", start, end];
  const all = spans(
    hops([-1, "", "s-p", "a", 0, 130], child(10, 110), child(10, 100), child(120, 900)),
    false,
  );
  expect(all.map(selfTime)).toEqual([20, 100, 90, 780]);
});

test("work that follows its parent is part of the trace's path, and overlapping roots count once", () => {
  const spent = (...seen: Seen[]) => {
    const all = spans(hops(...seen), false);
    return operations(all, tracePath(all)).map(({ service, spent }) => `${service} ${spent}`);
  };
  const root: Seen = [-1, "", "s-p", "fan", 0, 100];
  expect(spent(root, [0, "parent_span_id", "s-p", "worker", 1_000, 5_000])).toEqual([
    "worker 4000",
    "fan 100",
  ]);
  expect(spent(root, [-1, "", "s-p", "other", 10, 110])).toEqual(["fan 100", "other 10"]);
  expect(total(tracePath(spans(SHOP, false)))).toBe(100);
});

test("an exception belongs to the innermost span that recorded it", () => {
  const seen = hops(
    [-1, "", "s-p", "a", 0, 9],
    [0, "syscall", "s-p", "b", 1, 8],
    [1, "syscall", "s-p", "c", 2, 7],
  );
  const events = (...types: string[]) =>
    JSON.stringify(types.map((type) => ({ name: "exception", attributes: { "exception.type": type } })));
  for (const [at, text] of [events("Down", "Wrapped"), "not JSON", events("Down")].entries()) {
    seen[at]!.row.attribute = JSON.stringify({ "span.events": text });
  }
  const all = spans(seen, false);
  expect(thrown(all).map(({ span, title }) => `${span.service} ${title}`)).toEqual(["a Wrapped", "c Down"]);
  expect(attributes(all[0]!)).toEqual([]);
});

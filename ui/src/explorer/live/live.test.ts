import { expect, test } from "vitest";

import { liveKey, liveRequest, withObservation, type Call } from "./live";

test("live IDs have the key of their row, and other IDs do not", () => {
  const call = { time: 7_000_300, duration_us: 300, client: "[::1]:4000", req_tcp_seq: 9, request_id: 0 };
  const key = { start_time: 7_000_000, client_port: 4000, req_tcp_seq: 9, request_id: 0 };
  expect(liveKey(liveRequest(call as Call, "").trace)).toEqual(key);
  expect(liveKey("1798082143036607-4194305-17-3-1-2-0")).toBeUndefined();
});

test("each side of a request is named by its own process, whichever is observed first", () => {
  const seen = (observation_point: string, from: string, to: string) =>
    ({ observation_point, from, to, client: "10.0.0.1:4000" }) as Call;
  const all = [seen("s-p", "host-a", "cart"), seen("c-p", "web", "host-b"), seen("c", "host-a", "host-b")];
  for (const [first, ...later] of [all, all.toReversed()]) {
    const { values } = later.reduce(withObservation, liveRequest(first!, ""));
    expect(values).toMatchObject({ client: "web", server: "cart" });
  }
});

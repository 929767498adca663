import { expect, test } from "vitest";

import { liveKey, liveRequest, type Call } from "./live";

test("live IDs have the key of their row, and other IDs do not", () => {
  const call = { time: 7_000_300, duration_us: 300, client: "[::1]:4000", req_tcp_seq: 9, request_id: 0 };
  const key = { start_time: 7_000_000, client_port: 4000, req_tcp_seq: 9, request_id: 0 };
  expect(liveKey(liveRequest(call as Call, "").trace)).toEqual(key);
  expect(liveKey("1798082143036607-4194305-17-3-1-2-0")).toBeUndefined();
});

import { expect, test, vi } from "vitest";

import { reasons } from "./staleness";

vi.mock("../shared/api/client", () => ({}));

test.each([
  [1, 2_000, null, []],
  [1, 2_000, 480, ["No data from web-1 for 8 min."]],
  [1, 2_000, 9_000, []],
  [0, 2_000, 7_200, ["No data from web-1 for 2 h."]],
  [1, 40_000, null, ["Storage is 40 s behind, so the latest figures are too low."]],
])("%d agents, %d ms of lag, one silent for %o s", (agents, store_lag_ms, silent_seconds, expected) => {
  const silent = silent_seconds ? [{ host: "web-1", silent_seconds }] : [];
  const found = reasons({ agents, nodes: [{ store_lag_ms }] }, silent, 900);
  expect(found.map(({ text }) => text)).toEqual(expected);
});

import { expect, test, vi } from "vitest";

import { literalHits } from "./search";

vi.mock("../shared/api/client", () => ({}));

const ID = "0af7651916cd43dd8448eb211c80319c";

test.each([
  [ID, `/trace/${ID}`],
  [`00-${ID}-b7ad6b7169203331-01`, `/trace/${ID}`],
  ["10.0.0.0/8", "ip=10.0.0.0/8"],
  ["10.0.0.9:5432", "ip_1=10.0.0.9 port=5432"],
  ["[fd00::1]:80", "ip_1=fd00::1 port=80"],
  ["fd00::1", "ip=fd00::1"],
  ["cafe", undefined],
  ["12:30:45", undefined],
])("%s leads to %s", (typed, expected) => {
  const [hit] = literalHits(typed);
  expect(hit?.filter ?? hit?.path).toBe(expected);
});

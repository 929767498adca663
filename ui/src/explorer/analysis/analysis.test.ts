import { expect, test, vi } from "vitest";

import { countedPart } from "./facets";

vi.mock("../../shared/api/client", () => ({}));

test.each([
  [[10, 20, 30], undefined],
  [[0, 1e6, 0], { from: 114, to: 120 }],
  [[1e6, 1e5, 5e4], { from: 90, to: 180 }],
])("facets of %j rows a minute count %j", (totals, expected) => {
  expect(countedPart({ times: [0, 60, 120], width: 60, totals }, { from: 0, to: 180 })).toEqual(expected);
});

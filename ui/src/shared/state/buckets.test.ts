import { expect, test } from "vitest";

import { bucketSeconds } from "./buckets";

test("buckets have round widths, and never exceed the requested count", () => {
  expect(bucketSeconds({ last: 900 }, 30)).toBe(30);
  expect(bucketSeconds({ last: 3_600 }, 100)).toBe(60);
  expect(bucketSeconds({ last: 30 }, 100)).toBe(1);
});

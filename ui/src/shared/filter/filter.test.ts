import { expect, test } from "vitest";

import { term, withoutTerm, withTerm } from "./filter";

test.each([
  ["web-1", "web-1"],
  ["GET /a b", '"GET /a b"'],
  ["", '""'],
  ['ends with "', '"ends with \\""'],
  ["C:\\a b\\", '"C:\\\\a b\\\\"'],
  ["~a", '"~a"'],
  ["a,b", '"a,b"'],
])("the clicked value %j is written as %s", (value, written) => {
  expect(term("host", value)).toBe(`host=${written}`);
});

test("only whole terms are found in a filter", () => {
  expect(withTerm(withTerm("-b=c b=cd", "b=c"), "b=c")).toBe("-b=c b=cd b=c");
  expect(withoutTerm("-b=c b=c b=cd", "b=c")).toBe("-b=c b=cd");
});

test("a clicked protocol does not select those that start like it", () => {
  expect(term("protocol", "HTTP")).toBe('protocol="HTTP"');
});

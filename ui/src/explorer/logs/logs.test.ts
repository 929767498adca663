import { expect, test } from "vitest";

import { bodyFields, decolorized, hasPattern } from "./logs";

test("a JSON body gives fields, and colors are removed", () => {
  const body = '{"user":{"id":9007199254740993},"tags":["a"],"none":null}';
  expect(bodyFields(body)).toEqual([
    ["body.user.id", "9007199254740993"],
    ["body.tags", '["a"]'],
  ]);
  expect(decolorized("\x1b[1;31mERROR\x1b[0m {")).toBe("ERROR {");
});

test("a pattern selects its own lines", () => {
  const regex = (pattern: string) =>
    new RegExp(hasPattern(pattern).slice("body REGEXP '".length, -1).replaceAll("\\\\", "\\"));
  const lines = ["took  5 (ok)", "took far too long (ok)", "took 5 (ok)\nmore"];
  expect(lines.map((line) => regex("took <_> (ok)").test(line))).toEqual([true, false, false]);
  expect(regex("took <_> (ok)…").test(lines[2]!)).toBe(true);
});

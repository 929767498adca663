import { expect, test } from "vitest";

import { csv } from "./csv";

test("CSV escapes quotes, commas and formulas", () => {
  const rows = [['say "x"'], [null], ["=cmd()"], [-1.5]];
  expect(csv({ columns: [{ name: "a,b" }], rows })).toBe(`"a,b"\r\n"say ""x"""\r\n\r\n'=cmd()\r\n-1.5\r\n`);
});

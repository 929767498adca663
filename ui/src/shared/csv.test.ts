import { expect, test } from "vitest";

import { csv } from "./csv";

test("CSV escapes quotes, commas and formulas", () => {
  const rows = [['say "x"'], [null], ["=cmd()"], [-1.5]];
  expect(csv({ columns: [{ name: "a,b" }], rows })).toBe(`"a,b"\r\n"say ""x"""\r\n\r\n'=cmd()\r\n-1.5\r\n`);
});

test("times are ISO dates, with all their digits", () => {
  const columns = [{ name: "t", kind: "time" }, { name: "start", unit: "unix_us" }, { name: "n" }];
  expect(csv({ columns, rows: [[60, 1_000_042, 60]] })).toBe(
    "t,start,n\r\n1970-01-01T00:01:00.000Z,1970-01-01T00:00:01.000042Z,60\r\n",
  );
});

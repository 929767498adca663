import { expect, test } from "vitest";

import { aliasesOf, queryError, completionSite, quoteIdentifier } from "./completion";

/** Completes at the position marked by `|`. */
function check(text: string, expected: object, typed = "") {
  const at = text.indexOf("|");
  const found = completionSite(text.replace("|", ""), at);
  expect(found?.target).toEqual(expected);
  expect(text.slice(found?.from, at)).toBe(typed);
}

test("completion depends on the position in the statement", () => {
  check("SELECT Sum(req| FROM network", { kind: "columns", table: "network" }, "req");
  check("SELECT ho|", { kind: "columns", table: "application" }, "ho");
  check("SELECT k8s.label.a|", { kind: "columns", table: "application" }, "k8s.label.a");
  check("SELECT host FROM |", { kind: "tables" });
  check("SHOW T|", { kind: "shows" }, "T");
  check("SHOW TAG | VALUES FROM device", { kind: "tags", table: "device" });
});

test("strings complete to values of the compared tag", () => {
  const values = (tag: string, typed: string) => ({ kind: "values", table: "network", tag, typed });
  check("SELECT 1 FROM network WHERE host = 'we|", values("host", "we"), "we");
  check("SELECT 1 FROM network WHERE pod NOT IN ('a', 'b|')", values("pod", "b"), "b");
  check("SELECT 1 FROM network WHERE unit ILIKE '|", values("unit", ""));
  check("SELECT 1 FROM network WHERE `k8s.label.a/b` = '|", values("`k8s.label.a/b`", ""));
  check("SELECT 1 FROM network WHERE x = 'it\\'s' AND | ", { kind: "columns", table: "network" });
  expect(completionSite("SELECT 'a", 9)).toBeUndefined();
});

test("new names and numbers are not completed, and aliases are known", () => {
  for (const text of ["SELECT time(time, 60) AS t", "SELECT host FROM network LIMIT 10"]) {
    expect(completionSite(text, text.length)).toBeUndefined();
  }
  expect(aliasesOf("SELECT time(time, 60) AS t, Sum(byte) as `all bytes`")).toEqual(["t", "all bytes"]);
});

test("label names are quoted when needed", () => {
  expect(["host", "k8s.label.app", "k8s.label.a/b-c"].map(quoteIdentifier)).toEqual([
    "host",
    "k8s.label.app",
    "`k8s.label.a/b-c`",
  ]);
});

test("parses the position out of a query error", () => {
  expect(queryError("no table x (line 2, column 26); did you mean y?")).toEqual({
    message: "no table x",
    advice: "did you mean y?",
    line: 2,
    column: 26,
  });
  expect(queryError("the store is busy")).toEqual({
    message: "the store is busy",
    advice: "",
    line: 0,
    column: 0,
  });
});

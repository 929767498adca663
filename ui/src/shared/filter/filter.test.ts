import { expect, test, vi } from "vitest";

import { compile, conditions, parseFilter, term, withTerm, type Scope } from "./filter";
import cases from "./filter.cases.json";
import { source } from "./statement";
import { siteAt } from "./suggestions";

vi.mock("../api/client", () => ({}));

test.each(cases.sql)("$filter in $scope", ({ scope, filter, sql = [], problem }) => {
  expect(conditions(filter, scope as Scope)).toEqual(sql);
  expect(compile(filter, scope as Scope).problems).toEqual(problem ? [`${filter}: ${problem}`] : []);
});

test("among services, free text is a name or a path", () => {
  expect(conditions("shop /cart")).toEqual(["auto_service ILIKE '%shop%'", "endpoint ILIKE '%/cart%'"]);
});

test.each(["web-1", "GET /a b", "", '"quoted" name', 'ends with "', "C:\\a b\\", "🛒 shop", "-x=1", "a,b"])(
  "a clicked value round-trips through the filter: %s",
  (value) => {
    const terms = parseFilter(`curl ${term("host", value)} -x`);
    expect([terms.length, terms[1]]).toMatchObject([3, { tag: "host", values: [value] }]);
  },
);

test("a second click adds nothing", () => expect(withTerm(withTerm("a", "b=c"), "b=c")).toBe("a b=c"));

test.each([
  ["host=a domain=b", "application"],
  ["client=a", "application_map"],
  ["code>=500", "requests"],
  ["duration>1s client=a", "requests"],
])("%s reads %s", (filter, table) => expect(source("application", filter)).toBe(table));

test.each([
  ["", { from: 0, tag: "", typed: "" }],
  ["a -ho", { from: 3, tag: "", typed: "ho" }],
  ["a service=", { from: 10, tag: "service", typed: "" }],
  ["service!=cart,ch", { from: 14, tag: "service", typed: "ch" }],
  ['endpoint="a, b', { from: 9, tag: "endpoint", typed: "a, b" }],
  ["host=a ", { from: 7, tag: "", typed: "" }],
])("completion at the end of %o", (text, site) => expect(siteAt(text, text.length)).toMatchObject(site));

import { expect, test } from "vitest";

import {
  boxConditions,
  boxText,
  differences,
  heat,
  parseBox,
  requestTitle,
  slowest,
  dimensions,
  type Box,
} from "./requests";

test.each<[Box, string[]]>([
  [{ from: 10, to: 20 }, ["time >= 10", "time < 20"]],
  [{ least: 1000, most: 5000 }, ["response_duration >= 1000", "response_duration < 5000"]],
  [{ onlyErrors: true }, ["response_status_str IN ('client error', 'server error', 'timeout')"]],
])("a selection round-trips through the URL: %o", (box, expected) => {
  expect(boxConditions(parseBox(boxText(box))!)).toEqual(expected);
});

test.each(["", "x", "-_-", "1-2", "1-2_a-b", "1-2_errors'"])("%o is not a valid selection", (text) =>
  expect(parseBox(text)).toBeUndefined(),
);

test("the title does not repeat a statement's verb", () => {
  expect(requestTitle({ type: "SELECT", resource: "select 1" })).toBe("select 1");
  expect(requestTitle({ type: "A", resource: "accounts.shop" })).toBe("A accounts.shop");
  expect(requestTitle({ type: "PING", resource: "" })).toBe("PING");
});

test("the heat map trims empty rows and finds the slowest requests", () => {
  const map = heat([
    { t: 0, bound: 562, requests: 90, errors: 1 },
    { t: 0, bound: 5_623, requests: 4, errors: 0 },
    { t: 10, bound: 562, requests: 6, errors: 0 },
    { t: 10, bound: 0, requests: 2, errors: 2 },
  ]);
  expect(map.edges.map((edge) => edge)).toEqual([562, 1000, 1778, 3162, 5623, 10_000]);
  expect(map.counts).toEqual([
    [90, 0, 0, 0, 4],
    [6, 0, 0, 0, 0],
  ]);
  expect(map.width).toBe(10);
  expect(slowest(map, 0.05)).toEqual({ least: 1000 });
  expect(slowest(map, 0.01)).toEqual({ least: 5623 });
});

test("reports values that are overrepresented in the selection", () => {
  const [server, endpoint] = dimensions({});
  const rows = (...found: [string, number, number][]) =>
    found.map(([value, selected, every]) => ({ value, selected, every }));
  const found = differences(
    [server!, endpoint!],
    [rows(["pay", 9, 10], ["shop", 1, 91]), rows(["/", 5, 50], ["/x", 5, 51])],
  );
  expect(found.map(({ value }) => value)).toEqual(["pay"]);
  expect(found[0]).toMatchObject({ selected: 0.9, rest: 1 / 91 });
});

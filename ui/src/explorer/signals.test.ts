import { expect, test } from "vitest";

import { boxConditions, boxText, parseBox, type Box } from "./box";
import { fieldsIn, REQUESTS, requestTitle } from "./signals";

test.each<[Box, string[]]>([
  [{ from: 10, to: 20 }, ["time >= 10", "time < 20"]],
  [{ least: 1000, most: 5000 }, ["response_duration >= 1000", "response_duration < 5000"]],
  [{ onlyErrors: true }, ["response_status_str IN ('client error', 'server error', 'timeout')"]],
])("a selection round-trips through the URL: %o", (box, expected) => {
  expect(boxConditions(REQUESTS, parseBox(boxText(box))!)).toEqual(expected);
});

test.each(["", "x", "-_-", "1-2", "1-2_a-b", "1-2_errors'"])("%o is not a valid selection", (text) =>
  expect(parseBox(text)).toBeUndefined(),
);

test("the title does not repeat a statement's verb", () => {
  expect(requestTitle({ type: "SELECT", resource: "select 1" })).toBe("select 1");
  expect(requestTitle({ type: "A", resource: "accounts.shop" })).toBe("A accounts.shop");
  expect(requestTitle({ type: "PING", resource: "" })).toBe("PING");
});

test("fields from a link cannot add SQL", () => {
  expect(fieldsIn("pod,a.b` FROM x,count(),k8s.label.a/b-c", [])).toEqual(["pod", "k8s.label.a/b-c"]);
});

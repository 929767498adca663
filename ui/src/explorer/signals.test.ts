import { expect, test } from "vitest";

import { boxText, parseBox, type Box } from "./box";
import { fieldsIn, requestTitle } from "./signals";

test.each<Box>([{ from: 10, to: 20 }, { least: 1000, most: 5000 }, { onlyErrors: true }])(
  "a selection round-trips through the URL: %o",
  (box) => expect(parseBox(boxText(box))).toEqual({ onlyErrors: false, ...box }),
);

test.each(["", "x", "-_-", "1-2", "1-2_a-b", "1-2_errors'"])("%o is not a valid selection", (text) =>
  expect(parseBox(text)).toBeUndefined(),
);

test("the title does not repeat a statement's verb", () => {
  expect(requestTitle({ type: "SELECT", resource: "select 1" })).toBe("select 1");
  expect(requestTitle({ type: "A", resource: "accounts.shop" })).toBe("A accounts.shop");
  expect(requestTitle({ type: "PING", resource: "" })).toBe("PING");
});

test("fields from a link are names of tags", () => {
  expect(fieldsIn("pod,a.b` FROM x,count(),k8s.label.a/b-c", [])).toEqual(["pod", "k8s.label.a/b-c"]);
});

test("the time is no further column, and a column of several fields is no group", () => {
  expect(fieldsIn("time,request,other,pod", [], true)).toEqual(["request", "other", "pod"]);
  expect(fieldsIn("time,request,other,pod", [])).toEqual(["time", "pod"]);
});

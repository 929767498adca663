import { expect, test } from "vitest";

import { changed, DEFAULT_TIME, readTime, timeParameters, type Time } from "./url";

const read = (query: string) => readTime(new URLSearchParams(query));

test.each<Time>([{ last: 300 }, { last: 86_400 }, { last: 90 }, { from: 1_700_000_000, to: 1_700_000_600 }])(
  "a time range round-trips through the URL: %o",
  (time) => expect(readTime(changed(new URLSearchParams(), timeParameters(time)))).toEqual(time),
);

test.each([
  "",
  "last=x",
  "last=0m",
  "from=2026-01-02T03:00:00Z",
  "from=2026-01-02&to=2026-01-01",
  "from=a&to=b",
])("an invalid time range falls back to the default: %s", (query) =>
  expect(read(query)).toEqual(DEFAULT_TIME),
);

test("a change preserves the other parameters", () => {
  const parameters = changed(new URLSearchParams("filter=shop&sort=-rate"), { sort: "", last: "1h" });
  expect(parameters.toString()).toBe("filter=shop&last=1h");
});

import { expect, test } from "vitest";

import cases from "../../shared/filter/filter.cases.json";
import { liveFilter, liveRequest, liveStatement, type Call } from "./live";

const call = cases.request as Call;

test.each(cases.live as [string, boolean][])("a live request passes the filter %o: %s", (filter, expected) =>
  expect(liveFilter(filter).fits(call)).toBe(expected),
);

test("unsupported terms are reported and ignored", () => {
  const { fits, ignored } = liveFilter("shop host=web-1");
  expect(ignored).toEqual(["host=web-1"]);
  expect(fits(call)).toBe(true);
});

test("a plain name selects the services that share it", () => {
  const fits = (filter: string) => liveFilter(filter).fits({ ...call, to: "cart (prod)" });
  const filters = ["server=cart", 'server="cart (prod)"', 'server="cart (test)"', "service!=cart"];
  expect(filters.map(fits)).toEqual([true, true, false, false]);
});

test("live IDs resolve to a row query, and other IDs do not", () => {
  const { trace: id, time: start } = liveRequest(call, "");
  expect(start).toBe(7_000_000);
  expect(liveStatement(id)).toContain("client_port = 4000 AND req_tcp_seq = 9 AND request_id = 0");
  expect(liveStatement("1798082143036607-4194305-17-3-1-2-0")).toBeUndefined();
  expect(liveStatement("live-1-2-3-4 OR 1")).toBeUndefined();
});

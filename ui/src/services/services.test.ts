import { expect, test } from "vitest";

import type { Finding } from "../shared/api/diagnosis";
import type { Row } from "../shared/api/rows";
import { endpointRow } from "./service";
import { callersHeading, findingsAbout, loadServices, services, stateOf, type Service } from "./services";

const answer = (rows: Row[]) => ({ columns: [], rows, notes: [] });

test("joins a service's totals, latency and time series", () => {
  const figures = { auto_service: "shop", kind: "process", protocols: "HTTP,gRPC", first: 0, p50: 7, p95: 9 };
  const [shop] = services(
    [
      answer([{ ...figures, requests: 1_000, errors: 20, server_errors: 10, timeouts: 10, waiting: 1 }]),
      answer([0, 10, 20].map((t) => ({ t, auto_service: "shop", requests: t }))),
      answer([{ auto_service_1: "shop", callers: "web,cron", callers_count: 5 }]),
      answer([{ auto_service: "shop", instances: 2 }]),
    ],
    { from: 0, to: 100 },
  );
  expect(shop).toMatchObject({
    name: "shop",
    protocols: "HTTP, gRPC",
    instances: 2,
    rate: 10,
    errors: 0.03,
    state: "errors",
    hasPending: true,
    p50: 7,
    p95: 9,
    callers: ["web", "cron"],
    callersCount: 5,
    timeSeries: [1, 2],
  });
});

test.each([
  ["a,b", 1, ["a,b"]],
  ["a,a,web", 2, []],
  ["a,a,web", 7, ["a", "web"]],
])("the callers %s, of %d, are not split into more than there are", (callers, callers_count, expected) => {
  const [shop, none] = [{ auto_service: "shop", auto_service_1: "shop", callers, callers_count }, answer([])];
  const [service] = services([answer([shop]), none, answer([shop]), none], { from: 0, to: 1 });
  expect(service!.callers).toEqual(expected);
});

test.each([
  [0, 0, "fine"],
  [0.05, 0, "fine"],
  [0.2, 0, "errors"],
  [0.02, 0.02, "errors"],
  [0.06, 0.06, "failing"],
])("%s errors, %s of them the server's: %s", (errors, serverErrors, state) =>
  expect(stateOf(errors, serverErrors)).toBe(state),
);

test("a filtered list has the findings that its services cause or suffer from", () => {
  const finding = (service: string, ...affected: string[]) => ({ service, affected }) as Finding;
  const all = [finding("db", "shop"), finding("shop"), finding("mail", "billing")];
  expect(findingsAbout(all, [{ name: "shop" }])).toEqual(all.slice(0, 2));
});

test("the query for callers costs no more than the list that it completes", async () => {
  const callers = async (last: number, filter: string, requests = 1) => {
    const sent: string[] = [];
    const query = async (sql: string) => (
      sent.push(sql),
      answer([{ auto_service: "it's", first: 0, requests }])
    );
    await loadServices(query, { time: { last }, filter }, { from: 0, to: last });
    return sent.find((sql) => sql.includes("AS callers"));
  };
  expect(await callers(900, "")).not.toMatch(/closedUntil| IN /);
  expect(await callers(900, "", 1e7)).toContain("closedUntil()");
  expect(await callers(900, "it")).toContain("auto_service_1 IN ('it\\'s')");
  expect(await callers(86_400, "namespace=shop")).toContain("now() - 86400");
  expect(await callers(86_400, "host=a")).toContain("now() - 3600");
});

test.each([
  ["host=a", "application", true],
  ["code=5xx", "requests", true],
  ["", "`application.1m`", false],
  ["-endpoint=/health", "`application.1m`", false],
  ["-client=a", "`application_map.1m`", false],
])("instances with the filter '%s' come from %s", async (filter, table, isWithFigures) => {
  const sent: string[] = [];
  const query = async (sql: string) => (sent.push(sql), answer([]));
  await loadServices(query, { time: { last: 900 }, filter }, { from: 0, to: 900 });
  const sql = sent.find((it) => it.includes("AS instances"))!;
  expect([sql.includes(`FROM ${table} `), sql.includes("AS p95")]).toEqual([true, isWithFigures]);
});

test.each([
  [900, "", 1, "Callers"],
  [900, "", 1e4, "Callers (delayed)"],
  [300, "", 1e4, "Callers"],
  [86_400, "", 1e4, "Callers"],
  [86_400, "host=a", 1, "Callers (last hour)"],
  [86_400, "host=a", 1e4, "Callers (last hour, delayed)"],
])("%d s with the filter '%s' at %d requests per second: %s", (last, filter, rate, name) =>
  expect(callersHeading({ last }, filter, [{ rate } as Service]).name).toBe(name),
);

test.each([
  ["DELETE", "/orders/*", "DELETE /orders/*", "", "endpoint=/orders/* method=DELETE"],
  ["", "/cart", "/cart", "", "endpoint=/cart"],
  ["QUERY", "COMMIT", "COMMIT", "QUERY", "endpoint=COMMIT method=QUERY"],
])("an endpoint is named with its method %j", (request_type, path, endpoint, beside, terms) => {
  expect(endpointRow({ request_type, endpoint: path })).toEqual({ endpoint, beside, terms });
});

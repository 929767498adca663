import { expect, test } from "vitest";

import { loadFailures } from "./failures";

const TOTALS = {
  server: "shop",
  endpoint: "/cart",
  failed: 7,
  server_errors: 5,
  timeouts: 0,
  client_errors: 2,
};

/** A fleet with ten million requests, of which each server has few. */
const query = async (sql: string) => ({
  columns: [],
  notes: [],
  rows: [{ ...TOTALS, requests: sql.includes("auto_service_1 = ") ? 1e4 : 1e7 }],
});

test.each([
  ["", "application"],
  ["namespace=shop", "application_map"],
  ["client=web", "application_map"],
])("a large fleet's failures for %j come from %s", async (filter, table) => {
  expect(await loadFailures(query, { last: 900 }, filter)).toMatchObject({
    sql: expect.stringContaining(`FROM ${table} `),
    hasDetails: false,
    rows: [
      { server: "shop", endpoint: "/cart", status: "server error", failed: 5 },
      { server: "shop", endpoint: "/cart", status: "client error", failed: 2 },
    ],
  });
});

test.each(["server=shop", "code=503", "host=a", "cart"])("those for %j have details", async (filter) => {
  expect(await loadFailures(query, { last: 900 }, filter)).toMatchObject({
    sql: expect.stringContaining("FROM requests "),
    hasDetails: true,
  });
});

import { expect, test } from "vitest";

import { LOGS, REQUESTS, SPANS } from "../signals";
import { compare, differences } from "./comparison";
import { countedPart, loadFacets } from "./facets";
import { groupsStatement } from "./groups";

const rows = (count: number, fields: (at: number) => Record<string, string | number>) =>
  Array.from(
    { length: count },
    (_, at) => new Map(Object.entries(fields(at)).map(([tag, value]) => [tag, `${value}`])),
  );

test("a comparison reports values and thresholds, but neither IDs nor chance", () => {
  const selected = rows(20, (at) => ({
    tenant: "acme",
    id: `s${at}`,
    zone: at % 3 ? "a" : "b",
    items: 500 + at,
  }));
  const rest = rows(1_000, (at) => ({
    tenant: `t${at % 7}`,
    id: `r${at}`,
    zone: at % 2 ? "a" : "b",
    items: at % 100,
  }));
  expect(differences(["tenant", "id", "zone", "items"], selected, rest)).toMatchObject([
    { term: "tenant=acme", selected: 1, rest: 0 },
    { term: "items>95", selected: 1, rest: 0.04 },
  ]);
});

test("requests that agents observed are compared by their spans' attributes too", async () => {
  const query = async (sql: string) => {
    const tenant = sql.includes("NOT (") ? "other" : "acme";
    const row = sql.includes("FROM spans")
      ? { resource: "{}", attribute: JSON.stringify({ tenant }) }
      : Object.fromEntries([...REQUESTS.tags, ...REQUESTS.maps].map((name) => [name, ""]));
    return { columns: Object.keys(row), rows: Array(50).fill(row), notes: [] };
  };
  const found = await compare(query, { signal: REQUESTS, time: { last: 900 }, filter: "" }, { least: 1_000 });
  expect(found.differences.map(({ term }) => term)).toEqual(["attribute.tenant=acme"]);
});

test.each([
  [[10, 20, 30], undefined],
  [[0, 1e6, 0], { from: 114, to: 120 }],
  [[1e6, 1e5, 5e4], { from: 90, to: 180 }],
])("facets of %j rows a minute count %j", (totals, expected) => {
  expect(countedPart({ times: [0, 60, 120], width: 60, totals }, { from: 0, to: 180 })).toEqual(expected);
});

test.each([
  [REQUESTS, "sum(weight) AS found"],
  [SPANS, "sum(weight) AS found"],
  [LOGS, "count() AS found"],
])("facets and groups include what was sampled out", async (signal, counted) => {
  const selection = { signal, time: { last: 900 }, filter: "" };
  const statements = [groupsStatement(selection, ["pod"], "")];
  const query = async (sql: string) => {
    statements.push(sql);
    return { columns: [], rows: [], notes: [] };
  };
  await loadFacets(query, selection, ["pod"]);
  expect(statements).toEqual([expect.stringContaining(counted), expect.stringContaining(counted)]);
});

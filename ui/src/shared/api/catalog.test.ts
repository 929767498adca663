import { expect, test, vi } from "vitest";

import { names } from "./catalog";

vi.mock("./client", () => ({
  query: async (sql: string) => {
    const all = sql.startsWith("SHOW TAG") ? ["cart-gone", "cart-new", "job-1"] : ["", "cart-new"];
    const typed = /ILIKE '%(.*)%'/.exec(sql)?.[1] ?? "";
    return { rows: all.filter((name) => name.includes(typed)).map((name) => ({ display_name: name })) };
  },
}));

const offered = async (tag: string, typed: string) =>
  (await names({ kind: "values", table: "network_map", tag, typed })).map(({ name }) => name);

test("pods that are gone are offered only if no recent one matches", async () => {
  expect(await offered("pod", "")).toEqual(["cart-new"]);
  expect(await offered("pod_0", "cart")).toEqual(["cart-new"]);
  expect(await offered("pod", "job")).toEqual(["job-1"]);
  expect(await offered("pod_ns", "cart")).toEqual(["cart-gone", "cart-new"]);
});

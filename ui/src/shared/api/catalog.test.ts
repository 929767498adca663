import { expect, test, vi } from "vitest";

import { names } from "./catalog";

const sent = vi.hoisted((): string[] => []);

vi.mock("./client", () => ({
  query: async (sql: string) => {
    if (sql.startsWith("SHOW TAGS")) return { rows: [{ name: "ip", type: "ip" }] };
    sent.push(sql);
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

test("typing never makes the store read all requests", async () => {
  const statements = async (tag: string, typed: string) => {
    sent.length = 0;
    await names({ kind: "values", table: "requests", tag, typed });
    return sent.map((sql) => /FROM (\w+).*%'(.*) LIMIT/.exec(sql)!.slice(1).join(""));
  };
  const closed = "application_map AND time >= toStartOfHour(now() - 86400, 'UTC') AND time < closedUntil()";
  const latest = "requests AND time > now() - 300";
  expect(await statements("auto_service_1", "cart")).toEqual([closed]);
  expect(await statements("auto_service", "just-started")).toEqual([closed, latest]);
  for (const tag of ["ip_0", "auto_instance", "attribute.tenant"]) {
    expect(await statements(tag, "cart"), tag).toEqual([latest]);
  }
  for (const tag of ["host", "k8s.label.app"])
    expect(await statements(tag, "cart"), tag).toEqual(["requests"]);
});

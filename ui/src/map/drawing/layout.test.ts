import { expect, test } from "vitest";

import { layout, type Call } from "./layout";

const check = (calls: Call[], expected: string[][], more: string[] = []) =>
  expect(layout([...new Set([...calls.flat(), ...more])], calls).columns).toEqual(expected);

test("callers are placed left of callees", () => {
  check(
    [
      ["web", "orders"],
      ["orders", "db"],
      ["web", "db"],
    ],
    [["web"], ["orders"], ["db"]],
  );
});

test("a caller is placed next to its callee at any depth", () => {
  check(
    [
      ["web", "orders"],
      ["orders", "db"],
      ["backup", "db"],
    ],
    [["web"], ["backup", "orders"], ["db"]],
  );
});

test("lays out cycles, self-calls and isolated boxes", () => {
  check(
    [
      ["a", "b"],
      ["b", "c"],
      ["c", "a"],
      ["c", "c"],
    ],
    [["a", "alone"], ["b"], ["c"]],
    ["alone"],
  );
});

test("avoids edge crossings", () => {
  check(
    [
      ["a", "z"],
      ["b", "y"],
      ["c", "x"],
    ],
    [
      ["a", "b", "c"],
      ["z", "y", "x"],
    ],
  );
});

/** Generates services with a deterministic call graph. */
function many(count: number): { names: string[]; calls: Call[] } {
  const names = Array.from({ length: count }, (_, at) => `service-${at}`);
  const calls = names.flatMap((name, at): Call[] => [
    [name, names[(at * 7 + 3) % count]!],
    [name, names[(at * 13 + 5) % count]!],
  ]);
  return { names, calls };
}

test("places each box once, regardless of input order", () => {
  const { names, calls } = many(150);
  const { columns } = layout(names, calls);
  expect(columns.flat().sort()).toEqual(names.toSorted());
  expect(layout(names.toReversed(), calls.toReversed()).columns).toEqual(columns);
});

test("the layout is stable, and a new box does not reorder the others", () => {
  const calls: Call[] = ["d", "b", "a", "c"].map((name) => ["web", name]);
  const first = layout(["web", "a", "b", "c", "d"], calls);
  expect(layout(["a", "b", "c", "d", "web"], calls, first)).toBe(first);
  const next = layout(["web", "a", "aa", "b", "c", "d"], [...calls, ["web", "aa"]], first);
  expect(next.columns).toEqual([["web"], ["a", "b", "c", "d", "aa"]]);
});

test("lays out 2,000 services quickly", () => {
  const { names, calls } = many(2_000);
  const started = performance.now();
  layout(names, calls);
  expect(performance.now() - started).toBeLessThan(2_000);
});

import { expect, test } from "vitest";

import { earlier, frames, functions, matchedShare, type Tree } from "./stacks";

/** One CPU second, in microseconds. */
const S = 1e6;

/** app calls work (60 s) and idle (40 s); work calls read (20 s). */
const tree = (name = "idle", scale = S): Tree => ({
  functions: ["app", "work", name, "[k] read"],
  nodes: [
    [0, -1, 0, 100 * scale],
    [1, 0, 40 * scale, 60 * scale],
    [2, 0, 40 * scale, 40 * scale],
    [3, 1, 20 * scale, 20 * scale],
  ],
  times: [
    [0, 100 * scale],
    [40 * scale, 60 * scale],
    [40 * scale, 40 * scale],
    [20 * scale, 20 * scale],
  ],
  isTruncated: false,
});

test("callees are placed below their callers, sorted by name", () => {
  const rows = frames(tree());
  expect(rows.map((row) => row.map(({ name, from, to }) => [name, from / S, to / S]))).toEqual([
    [["app", 0, 100]],
    [
      ["idle", 0, 40],
      ["work", 40, 100],
    ],
    [["[k] read", 40, 60]],
  ]);
  expect(rows[2]![0]!.color).toBe("--flame-kernel");
});

test("frame IDs are stable when other functions change", () => {
  const id = (tree: Tree) => frames(tree)[2]![0]!.id;
  expect(id(tree("other"))).toBe(id(tree()));
  const ids = frames(tree()).flatMap((row) => row.map(({ id }) => id));
  expect(new Set(ids).size).toBe(4);
});

test("colors and the table show changes from the baseline", () => {
  const rows = frames(tree(), tree("other"));
  expect(rows[1]!.map(({ color }) => color)).toEqual(["--flame-more-3", "--flame-same"]);
  const change = functions(tree(), tree("other")).map(({ name, change }) => [name, change]);
  expect(change).toContainEqual(["idle", 0.4]);
  expect(change).toContainEqual(["other", -0.4]);
});

test("sampling noise is not reported as a change", () => {
  const few = S / 1000;
  const rows = frames(tree("idle", few), tree("other", few));
  expect(rows[1]!.map(({ color }) => color)).toEqual(["--flame-same", "--flame-same"]);
  expect(functions(tree("idle", few), tree("other", few)).every(({ change }) => change === 0)).toBe(true);
});

/** A profile of functions with these numbers of samples. */
function flat(samples: Record<string, number>): Tree {
  const own = Object.values(samples).map((count) => count * 10_101);
  const all = own.reduce((sum, time) => sum + time);
  return {
    functions: ["app", ...Object.keys(samples)],
    nodes: [[0, -1, 0, all], ...own.map((time, at): Tree["nodes"][number] => [at + 1, 0, time, time])],
    times: [[0, all], ...own.map((time): [number, number] => [time, time])],
    isTruncated: false,
  };
}

test("a short baseline shows a regression, but not the functions that it lacks by chance", () => {
  const grown = (now: Tree) =>
    functions(now, flat({ serve: 95 }))
      .filter(({ change }) => change > 0)
      .map(({ name }) => name);
  expect(grown(flat({ serve: 1_220, rare: 20 }))).toEqual([]);
  expect(grown(flat({ serve: 1_220, rare: 20, backtrack: 900 }))).toEqual(["backtrack"]);
});

test("nested matches are counted once", () => {
  const rows = frames(tree());
  expect(matchedShare(rows, ({ name }) => name !== "app" && name !== "idle")).toBe(0.6);
  expect(matchedShare(rows, () => false)).toBe(0);
});

test.each([
  ["same", { from: 100, to: 200 }],
  ["1m", { from: 140, to: 240 }],
  ["10-20", { from: 10, to: 20 }],
  ["nonsense", undefined],
])("parses the baseline from the URL: %s", (text, expected) =>
  expect(earlier({ from: 200, to: 300 }, text)).toEqual(expected),
);

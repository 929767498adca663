import { expect, test } from "vitest";

import { boxAt, depthWithin, extent, find, neighbor } from "./flame";

const box = (name: string, from: number, to: number) => ({ id: name, name, from, to, color: "" });
const rows = [
  [box("all", 0, 100)],
  [box("left", 0, 60), box("right", 70, 100)],
  [box("small", 0, 10), box("large", 10, 50)],
];
const name = (place?: { box: { name: string } }) => place?.box.name;

test("finds the box at a point, and none in a gap", () => {
  expect(name(boxAt(rows, 1, 0))).toBe("left");
  expect(name(boxAt(rows, 1, 70))).toBe("right");
  expect(boxAt(rows, 1, 60)).toBeUndefined();
  expect(boxAt(rows, 9, 1)).toBeUndefined();
});

test("depth ignores rows without visible boxes", () => {
  expect(depthWithin(rows, 0, 100, 1)).toBe(3);
  expect(depthWithin(rows, 0, 100, 45)).toBe(2);
  expect(depthWithin(rows, 70, 100, 1)).toBe(2);
});

test("arrow keys move to the parent, the widest child and adjacent boxes", () => {
  const left = find(rows, "left")!;
  expect(name(neighbor(rows, left, "ArrowUp"))).toBe("all");
  expect(name(neighbor(rows, left, "ArrowDown"))).toBe("large");
  expect(name(neighbor(rows, left, "ArrowRight"))).toBe("right");
  expect(neighbor(rows, left, "ArrowLeft")).toBeUndefined();
});

test("a box that follows its parent is drawn, and reached by keyboard", () => {
  const late = [[box("root", 0, 100)], [box("consumer", 1_000, 5_000)]];
  expect(extent(late)).toEqual({ from: 0, to: 5_000 });
  expect(name(neighbor(late, find(late, "root")!, "ArrowDown"))).toBe("consumer");
  expect(name(neighbor(late, find(late, "consumer")!, "ArrowUp"))).toBe("root");
});

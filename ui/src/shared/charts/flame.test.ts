import { expect, test } from "vitest";

import { boxAt, depthWithin, find, neighbor } from "./flame";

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

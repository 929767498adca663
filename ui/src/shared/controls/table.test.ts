import { expect, test } from "vitest";

import { nextOrder, ordered, type Column } from "./table";

interface Row {
  name: string;
  rate: number | null;
}
const columns: Column<Row>[] = [
  { key: "name", name: "Name", by: (row) => row.name },
  { key: "rate", name: "Rate", class: "number", by: (row) => row.rate },
];
const rows = [
  { name: "web-10", rate: 1 },
  { name: "web-9", rate: null },
  { name: "db", rate: 7 },
  { name: "cache", rate: 1 },
];
const names = (order: string) => ordered(rows, columns, order).map((row) => row.name);

test("names sort in natural order", () => {
  expect(names("name")).toEqual(["cache", "db", "web-9", "web-10"]);
});

test("the sort is stable and puts missing values last in both directions", () => {
  expect(names("-rate")).toEqual(["db", "web-10", "cache", "web-9"]);
  expect(names("rate")).toEqual(["web-10", "cache", "db", "web-9"]);
});

test("an unknown sort key is ignored", () => {
  expect(ordered(rows, columns, "-nonsense")).toBe(rows);
});

test("numbers sort descending first, and a second click reverses the order", () => {
  expect(nextOrder(columns[1]!, "name")).toBe("-rate");
  expect(nextOrder(columns[1]!, "-rate")).toBe("rate");
  expect(nextOrder(columns[0]!, "-rate")).toBe("name");
});

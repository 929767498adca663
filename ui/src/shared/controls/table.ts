/** Table sorting. In the URL, "rate" means ascending and "-rate" descending. */

export interface Column<Row> {
  key: string;
  name: string;
  /** Header tooltip. */
  title?: string;
  /** "number" is right-aligned; "roomy" is hidden on phones. */
  class?: string;
  /** Sort key; omit for unsortable columns. */
  by?: (row: Row) => string | number | null | undefined;
}

/** Sort order after the next click on a column. Numbers start descending, names ascending. */
export function nextOrder<Row>(column: Column<Row>, order: string): string {
  const isNumber = column.class?.includes("number");
  if (order === column.key) return `-${column.key}`;
  if (order === `-${column.key}`) return column.key;
  return isNumber ? `-${column.key}` : column.key;
}

const collator = new Intl.Collator("en", { numeric: true });

/** Stable sort that puts missing values last. */
export function ordered<Row>(rows: Row[], columns: Column<Row>[], order: string): Row[] {
  const falls = order.startsWith("-");
  const by = columns.find(({ key }) => key === order.replace("-", ""))?.by;
  if (!by) return rows;
  return rows.toSorted((left, right) => {
    const [a, b] = [by(left) ?? null, by(right) ?? null];
    if (a === null || b === null) return Number(a === null) - Number(b === null);
    const difference =
      typeof a === "number" && typeof b === "number" ? a - b : collator.compare(`${a}`, `${b}`);
    return falls ? -difference : difference;
  });
}

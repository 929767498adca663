/** Grafana's transformations, which make one table of the results of a panel's queries. */

import type { Value } from "../../shared/api/rows";
import { ordered } from "../../shared/controls/table";
import { regexOf, type Panel, type Transformation } from "./model";
import type { Field, Table } from "./queries";

type Options = NonNullable<Transformation["options"]>;

/** An outer join on the `keys`. Each table's other columns follow them. */
function join(tables: Table[], keys: Field[], isInner = false): Table {
  const isKey = ({ name }: Field) => keys.some((key) => key.name === name);
  let joined: Table = { columns: keys, rows: [] };
  for (const [index, { columns, rows }] of tables.entries()) {
    const places = keys.map(({ name }) => columns.findIndex((column) => column.name === name));
    const rest = [...columns.keys()].filter((at) => !isKey(columns[at]!));
    const right = Map.groupBy(rows, (row) => JSON.stringify(places.map((at) => row[at] ?? null)));
    const unmatched = new Map(right);
    const result = joined.rows.flatMap((left) => {
      const key = JSON.stringify(left.slice(0, keys.length));
      unmatched.delete(key);
      return (right.get(key) ?? (isInner ? [] : [[]])).map((row) => [
        ...left,
        ...rest.map((at) => row[at] ?? null),
      ]);
    });
    const gap = Array<Value>(joined.columns.length - keys.length).fill(null);
    for (const row of isInner && index ? [] : [...unmatched.values()].flat()) {
      result.push([...places.map((at) => row[at] ?? null), ...gap, ...rest.map((at) => row[at] ?? null)]);
    }
    joined = { columns: [...joined.columns, ...rest.map((at) => columns[at]!)], rows: result };
  }
  return joined;
}

/** Joins on the columns that all results with rows have. */
function merge(all: Table[]): Table[] {
  if (all.length < 2) return all;
  const tables = all.map(({ columns, rows }) => ({ columns, rows }));
  const filled = tables.filter(({ rows }) => rows.length);
  const isShared = ({ name, kind }: Field) =>
    kind !== "number" && filled.every(({ columns }) => columns.some((column) => column.name === name));
  return [join(tables, (filled[0] ?? tables[0]!).columns.filter(isShared))];
}

/** As in Grafana, columns with the same name are numbered. */
function joinByField(tables: Table[], { byField = "Time", mode }: Options): Table[] {
  const key = tables.flatMap(({ columns }) => columns).find(({ name }) => name === byField);
  if (!key || tables.length < 2) return tables;
  const { columns, rows } = join(tables, [key], mode === "inner");
  const alike = Map.groupBy(columns, ({ name }) => name);
  const numbered = columns.map((column) => {
    const same = alike.get(column.name)!;
    return same.length > 1 ? { ...column, name: `${column.name} ${same.indexOf(column) + 1}` } : column;
  });
  return [{ columns: numbered, rows }];
}

const each = (change: (table: Table, options: Options) => Table) => (tables: Table[], options: Options) =>
  tables.map((table) => change(table, options));

function pick({ columns, rows }: Table, kept: Field[]): Table {
  const places = kept.map((column) => columns.indexOf(column));
  return { columns: kept, rows: rows.map((row) => places.map((at) => row[at]!)) };
}

/** Names come from data, so they must not reach an object's prototype. */
const lookUp = <T>(object: Record<string, T> | undefined, name: string) =>
  object && Object.hasOwn(object, name) ? object[name] : undefined;

function organize(
  table: Table,
  { excludeByName, includeByName = {}, indexByName, renameByName }: Options,
): Table {
  const isKept = ({ name }: Field) =>
    !lookUp(excludeByName, name) && (!Object.keys(includeByName).length || lookUp(includeByName, name));
  const place = ({ name }: Field) => lookUp(indexByName, name) ?? Number.MAX_SAFE_INTEGER;
  const { columns, rows } = pick(
    table,
    table.columns.filter(isKept).sort((a, b) => place(a) - place(b)),
  );
  return { columns: columns.map((it) => ({ ...it, name: lookUp(renameByName, it.name) || it.name })), rows };
}

function passes(name: string, { include, exclude }: Options): boolean {
  const has = (list: Options["include"]) =>
    list?.names?.includes(name) || (list?.pattern ? regexOf(list.pattern).test(name) : false);
  const isLimited = include?.names?.length || include?.pattern;
  return (!isLimited || has(include)) && !has(exclude);
}

const filterFields = (table: Table, options: Options) =>
  pick(
    table,
    table.columns.filter(({ name }) => passes(name, options)),
  );

function sortBy({ columns, rows }: Table, { sort: [{ field, desc } = {}] = [] }: Options): Table {
  const at = columns.findIndex(({ name }) => name === field);
  return {
    columns,
    rows: ordered(rows, [{ key: "by", name: "", by: (row) => row[at] }], desc ? "-by" : "by"),
  };
}

const renamed = <T extends Field>(field: T, { regex = "(.*)", renamePattern = "$1" }: Options): T => ({
  ...field,
  name: field.name.replace(regexOf(regex), renamePattern),
});

export const TRANSFORMATIONS = new Map<string, (tables: Table[], options: Options) => Table[]>([
  ["merge", merge],
  ["joinByField", joinByField],
  ["seriesToColumns", joinByField],
  ["organize", each(organize)],
  [
    "renameByRegex",
    each(({ columns, rows }, options) => ({ columns: columns.map((it) => renamed(it, options)), rows })),
  ],
  ["filterFieldsByName", each(filterFields)],
  ["sortBy", each(sortBy)],
  [
    "limit",
    each(({ columns, rows }, { limitField = 10 }) => ({ columns, rows: rows.slice(0, Number(limitField)) })),
  ],
]);

const stepsOf = ({ transformations }: Panel) => (transformations ?? []).filter(({ disabled }) => !disabled);

/** Results that are still separate at the end are merged. */
export function tableOf(panel: Panel, results: Table[]): Table {
  // The values of a single query have no suffix.
  let tables =
    results.length === 1
      ? TRANSFORMATIONS.get("renameByRegex")!(results, { regex: "(Value) #\\w+" })
      : results;
  for (const { id, options = {} } of stepsOf(panel))
    tables = TRANSFORMATIONS.get(id)?.(tables, options) ?? tables;
  return merge(tables)[0] ?? { columns: [], rows: [] };
}

/** Whether a metric of SQL becomes a series. */
export const isDrawn = (panel: Panel, column: string) =>
  stepsOf(panel).every(({ id, options = {} }) => id !== "filterFieldsByName" || passes(column, options));

/** Only renaming applies to series. */
export const withNames = <T extends Field>(panel: Panel, series: T[]) =>
  stepsOf(panel)
    .filter(({ id }) => id === "renameByRegex")
    .reduce((all, { options = {} }) => all.map((one) => renamed(one, options)), series);

/** Converts between a rule and its form, and works out when it would have fired. */

import type { Schema } from "../../shared/api/types";
import type { Range } from "../../shared/charts/lines";
import { SQL_OPAQUE } from "../../shared/charts/query";

type Rule = Schema["AlertRule"];

export const OPERATORS = {
  ">": { name: "is above", holds: (a: number, b: number) => a > b },
  ">=": { name: "is at least", holds: (a: number, b: number) => a >= b },
  "<": { name: "is below", holds: (a: number, b: number) => a < b },
  "<=": { name: "is at most", holds: (a: number, b: number) => a <= b },
  "==": { name: "equals", holds: (a: number, b: number) => a === b },
  "": { name: "returns anything", holds: () => true },
};

export interface Condition {
  language: "promql" | "logql" | "sql";
  query: string;
  operator: keyof typeof OPERATORS;
  threshold: number;
}

/** The seconds that a rule made from a chart's SQL looks at. */
const WINDOW_SECONDS = 300;
const COMPARISON = String.raw`(>=|<=|==|>|<) (-?[\d.]+(?:e[+-]?\d+)?)$`;

/** Replaces strings and whatever is in brackets with spaces, which keeps the positions of the rest. */
function topLevel(query: string): string {
  let depth = 0;
  const code = query.replace(new RegExp(`"(?:[^"\\\\]|\\\\.)*"|${SQL_OPAQUE.source}`, "gs"), (text) =>
    " ".repeat(text.length),
  );
  return code.replace(/./gs, (letter) => {
    depth += Number("([{".includes(letter));
    const isInside = depth > 0;
    depth -= Number(")]}".includes(letter));
    return isInside ? " " : letter;
  });
}

/** Whether a comparison at its end would apply to only a part of it. */
const bindsLoosely = (query: string) => /\b(and|or|unless)\b|[<>=#]/i.test(topLevel(query));

export function textOf({ language, query, operator, threshold }: Condition): string {
  const text = query.trim();
  if (!operator) return text;
  if (language === "sql") return `SELECT * FROM (\n${text}\n) WHERE value ${operator} ${threshold}`;
  return `${bindsLoosely(text) ? `(\n${text}\n)` : text} ${operator} ${threshold}`;
}

/** The reverse of `textOf`. A query of any other shape is left whole. */
export function conditionOf(language: Condition["language"], text: string): Condition {
  const shape = language === "sql" ? String.raw`^SELECT \* FROM \(\n(.*)\n\) WHERE value ` : "^(.*) ";
  const [, query, operator, threshold] = new RegExp(shape + COMPARISON, "s").exec(text.trim()) ?? [];
  const isWhole = !query || Number.isNaN(Number(threshold)) || (language !== "sql" && bindsLoosely(query));
  if (isWhole) return { language, query: text.trim(), operator: "", threshold: 0 };
  return { language, query, operator: operator as Condition["operator"], threshold: Number(threshold) };
}

function split(list: string): string[] {
  const commas = [...topLevel(list).matchAll(/,/g)].map(({ index }) => index);
  return [-1, ...commas].map((start, at) => list.slice(start + 1, commas[at]).trim());
}

/** The clauses of a single SELECT. */
function clauses(sql: string) {
  const shape =
    /^\s*SELECT\s(.*?)\s(FROM\s.*?)(?:\sGROUP BY\s(.*?))?(\sHAVING\s.*?)?(\s(?:ORDER BY|S?LIMIT)\s.*)?$/dis;
  const places = shape.exec(
    topLevel(sql).replace(/ /g, (_, at: number) => (/\s/.test(sql[at]!) ? " " : "_")),
  )?.indices;
  if (!places || sql.match(/\bSELECT\b/gi)?.length !== 1) return undefined;
  const [, columns = "", from = "", keys = ""] = places.map((place) => place && sql.slice(...place));
  return { columns: split(columns), from: from.trim(), keys: keys ? split(keys) : [] };
}

/** Turns a chart's SQL into that of a rule: its first drawn metric over the last minutes, by its tags. */
export function ruleSql(sql: string, omitted: string[] = []): string {
  const since = `time > now() - ${WINDOW_SECONDS}`;
  const parts = clauses(sql);
  const parse = (column: string) => {
    const [, expression = column, name = column] = /^(.*)\sAS\s+(\w+|`[^`]+`|"[^"]+")$/is.exec(column) ?? [];
    return { column, expression, name };
  };
  const columns = parts?.columns.map(parse) ?? [];
  const time = columns.find(({ expression }) => /\$__timeGroup|^time\(/i.test(expression));
  const tags = columns.filter((it) => it !== time && parts?.keys.includes(it.name));
  const metric = columns.find(
    (it) => it !== time && !tags.includes(it) && !omitted.includes(it.name.replace(/^[`"]|[`"]$/g, "")),
  );
  if (!parts || !metric) return sql.replaceAll("$__timeFilter", since);
  const keys = parts.keys.filter((key) => key !== time?.name);
  const select = [...tags.map(({ column }) => column), `${metric.expression} AS value`].join(", ");
  const from = parts.from.replaceAll("$__timeFilter", since);
  return `SELECT ${select}\n${from}${keys.length ? ` GROUP BY ${keys.join(", ")}` : ""}`;
}

/** The unit in which a threshold is typed, and how many of the query's units that is. */
export function typedUnit(unit: string): { name: string; size: number } {
  const known: Record<string, [string, number]> = {
    percentunit: ["%", 0.01],
    percent: ["%", 1],
    ns: ["ms", 1e6],
    µs: ["ms", 1_000],
    ms: ["ms", 1],
    s: ["seconds", 1],
    bytes: ["bytes", 1],
    decbytes: ["bytes", 1],
  };
  const [name, size] = Object.hasOwn(known, unit) ? known[unit]! : ["", 1];
  return { name, size };
}

/** A group for a new rule. A renamed rule keeps the group that had its old name. */
export function freeGroup(name: string, taken: string[]): string {
  let group = name;
  for (let number = 2; taken.includes(group); number++) group = `${name}-${number}`;
  return group;
}

/** When an alert fires, given the evaluations that return it. */
export function firing(
  times: number[],
  isReturned: (time: number) => boolean,
  rule: Pick<Rule, "for_seconds" | "keep_firing_seconds">,
): Range[] {
  const ranges: Range[] = [];
  let activeAt: number | undefined;
  let missingAt: number | undefined;
  let open: Range | undefined;
  for (const time of times) {
    if (open) open.to = time;
    if (isReturned(time)) {
      [activeAt, missingAt] = [activeAt ?? time, undefined];
      if (!open && time - activeAt >= rule.for_seconds) ranges.push((open = { from: time, to: time }));
    } else if (!open || time - (missingAt ??= time) >= rule.keep_firing_seconds) {
      activeAt = missingAt = open = undefined;
    }
  }
  return ranges;
}

/**
 * A rule file with these rules, which must be all of their groups. JSON is also YAML. The group
 * `withDefaultOffset` leaves its offset to the node, which chooses one that suits its rules.
 */
export function fileOf(rules: (Rule & { group: string })[], withDefaultOffset?: string): string {
  const groups = [...Map.groupBy(rules, ({ group }) => group)].map(([name, own]) => ({
    name,
    interval: `${own[0]!.interval_seconds}s`,
    query_offset: name === withDefaultOffset ? undefined : `${own[0]!.offset_seconds}s`,
    limit: own[0]!.limit,
    rules: own.map(
      ({ name, kind, language, query, labels, annotations, for_seconds, keep_firing_seconds }) => ({
        [language]: query,
        labels,
        ...(kind === "recording"
          ? { record: name }
          : { alert: name, for: `${for_seconds}s`, keep_firing_for: `${keep_firing_seconds}s`, annotations }),
      }),
    ),
  }));
  return JSON.stringify({ groups }, null, 1);
}

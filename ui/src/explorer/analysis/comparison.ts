/**
 * Finds what sets a selection apart. It reads a random sample of the selection and one of the other rows,
 * with all their fields, so the number of statements does not depend on how many attributes there are.
 */

import { isTag, term } from "../../shared/filter/filter";
import { boxConditions, type Box } from "../box";
import { allFields, cellsOf, fieldsOf, type Fields } from "../fields";
import { from, REQUESTS, SPANS, type Query, type Selection } from "../signals";

/** Gives each share to about three percentage points. */
export const SAMPLE_ROWS = 1_000;
/** Bounds the response. A longer JSON line is cut, and has no fields. */
const BODY_BYTES_MAX = 4_096;
const DIFFERENCE_MIN = 0.05;
/** Thousands of values are examined, so a usual threshold would report chance. */
const STANDARD_ERRORS_MIN = 4;
/** A value that fewer rows have, such as an ID, describes no group. */
const ROWS_MIN = 3;
/** A number with more distinct values is a measurement, and is compared with a threshold. */
const CATEGORIES_MAX = 20;

/** These would only restate that errors were selected. */
const OUTCOME = /^(status|code|level|severity_text)$|\.(level|severity|detected_level|(\w+_)?status_code)$/;
const IGNORED = /^(duration|trace|span_id|parent_span_id)$/;

export interface Difference {
  tag: string;
  value: string;
  /** Selects the rows that have the value. */
  term: string;
  /** Their share of the selection, and of the other rows. */
  selected: number;
  rest: number;
}

function candidates(tag: string, selected: Fields[], rest: Fields[]) {
  const counts = (rows: Fields[]) => Map.groupBy(rows, (row) => row.get(tag) ?? "");
  const [own, others] = [counts(selected), counts(rest)];
  own.delete("");
  const found = [...own].map(([value, { length }]) => ({
    value,
    term: term(tag, value),
    counts: [length, others.get(value)?.length ?? 0] as const,
  }));
  const values = [...new Set([...own.keys(), ...others.keys()])].filter(Boolean);
  if (values.length <= CATEGORIES_MAX || !values.every((value) => /^\d{1,12}(\.\d+)?$/.test(value)))
    return found;
  const numbers = (rows: Fields[]) => rows.map((row) => Number(row.get(tag))).filter(Number.isFinite);
  const usual = numbers(rest).toSorted((a, b) => a - b);
  const limit = usual[Math.floor(usual.length * 0.95)];
  if (limit === undefined) return found;
  const above = (rows: Fields[]) => numbers(rows).filter((value) => value > limit).length;
  return [
    ...found,
    { value: `> ${limit}`, term: `${tag}>${limit}`, counts: [above(selected), above(rest)] as const },
  ];
}

/** The values that are significantly more common in `selected`. */
export function differences(tags: string[], selected: Fields[], rest: Fields[]): Difference[] {
  return tags.flatMap((tag) =>
    candidates(tag, selected, rest).flatMap(({ value, term, counts: [own, others] }) => {
      const shares = { selected: own / selected.length, rest: others / rest.length };
      const pooled = (own + others) / (selected.length + rest.length);
      const error = Math.sqrt(pooled * (1 - pooled) * (1 / selected.length + 1 / rest.length));
      const least = Math.max(DIFFERENCE_MIN, STANDARD_ERRORS_MIN * error);
      return own >= ROWS_MIN && shares.selected - shares.rest >= least ? { tag, value, term, ...shares } : [];
    }),
  );
}

async function samples(query: Query, selection: Selection, box: Box): Promise<[Fields[], Fields[]]> {
  const { signal } = selection;
  const inside = boxConditions(signal, box).join(" AND ");
  const sample = async (condition: string) => {
    const result = await query(`SELECT ${allFields(signal, `left(body, ${BODY_BYTES_MAX})`)}
${from(selection, condition)} ORDER BY cityHash64(${signal.keys.join(", ")}) LIMIT ${SAMPLE_ROWS}`);
    return cellsOf(result).map((cells) => fieldsOf(signal, cells));
  };
  return Promise.all([sample(inside), sample(`NOT (${inside})`)]);
}

/** A request that an agent observed lacks its span's attributes, so those are read from the spans. */
async function spanAttributes(query: Query, selection: Selection, box: Box) {
  const signal = { ...SPANS, tags: [], maps: ["resource", "attribute"] };
  const renamed = (row: Fields): Fields =>
    new Map([...row].map(([tag, value]) => [tag.replace(/^resource/, "attribute").toLowerCase(), value]));
  const [selected, rest] = await samples(
    query,
    { ...selection, signal, more: ["observation_point = 's-app'"] },
    box,
  );
  return [selected.map(renamed), rest.map(renamed)] as const;
}

/** Several fields often have the same name or path in the same rows. One of them is enough. */
const identity = ({ term, value, selected }: Difference) =>
  /^(true|false|[^a-z]*)$/i.test(value) ? term : `${value} ${selected}`;

export async function compare(query: Query, selection: Selection, box: Box) {
  const pairs = await Promise.all([
    samples(query, selection, box),
    ...(selection.signal === REQUESTS ? [spanAttributes(query, selection, box)] : []),
  ]);
  const examined = new Set<string>();
  const found = new Map<string, Difference>();
  for (const [selected, rest] of pairs.filter((pair) => pair.every(({ length }) => length))) {
    const all = new Set([...selected, ...rest].flatMap((row) => [...row.keys()]));
    const tags = [...all].filter((tag) => !IGNORED.test(tag) && !(box.onlyErrors && OUTCOME.test(tag)));
    for (const tag of tags) examined.add(tag);
    // Each sample has its own threshold for a measurement.
    const claim = ({ tag, value, term }: Difference) => (term === `${tag}>${value.slice(2)}` ? tag : term);
    const known = new Set([...found.values()].map(claim));
    for (const one of differences(tags, selected, rest)) {
      if (!known.has(claim(one)) && !found.has(identity(one))) found.set(identity(one), one);
    }
  }
  const gap = ({ selected, rest }: Difference) => selected - rest;
  return {
    differences: [...found.values()]
      .map((one) => ({ ...one, term: isTag(one.tag) ? one.term : "" }))
      .toSorted((a, b) => gap(b) - gap(a)),
    fields: examined.size,
    selected: pairs[0][0].length,
    rest: pairs[0][1].length,
    isComparable: pairs[0][0].length >= ROWS_MIN && pairs[0][1].length >= ROWS_MIN,
  };
}

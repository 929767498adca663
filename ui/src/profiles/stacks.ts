/** Converts call trees to flame graphs and function tables. */

import { firstEndingAfter, type Box, type Rows } from "../shared/charts/flame";
import { parseDuration } from "../shared/state/url";

export interface Range {
  from: number;
  to: number;
}

/** Comparison baselines as encoded in the URL: "same" is the previous period, "1d" is one day earlier. */
export const EARLIER = [
  { key: "same", name: "previous period" },
  { key: "1h", name: "1 hour earlier" },
  { key: "1d", name: "1 day earlier" },
  { key: "7d", name: "1 week earlier" },
];

/** Resolves the baseline range from a key in EARLIER, or from "FROM-TO" in Unix seconds. */
export function earlier({ from, to }: Range, text: string): Range | undefined {
  const fixed = /^(\d+)-(\d+)$/.exec(text);
  if (fixed) return { from: Number(fixed[1]), to: Number(fixed[2]) };
  const seconds = text === "same" ? to - from : parseDuration(text);
  return seconds ? { from: from - seconds, to: to - seconds } : undefined;
}

/** Call tree in which every node comes after its parent. */
export interface Tree {
  functions: string[];
  /** Function index, parent index (-1 for the root), self time and total time in microseconds. */
  nodes: [number, number, number, number][];
  /** Self time and total time per function, in microseconds. */
  times: [number, number][];
  /** Whether rare stacks were omitted. */
  isTruncated: boolean;
}

export const total = (tree: Tree) => tree.nodes[0]?.[3] ?? 0;

/** A function at one position in the flame graph. */
export interface Frame extends Box {
  own: number;
  /** Share of the baseline profile; undefined without a baseline. */
  before?: number;
}

/**
 * Builds the flame graph, with callees below their caller, sorted by name to keep positions stable. With a
 * baseline, colors show increases and decreases.
 */
export function frames(tree: Tree, earlier?: Tree): Rows<Frame> {
  const shares = earlier && sharesByPath(earlier);
  const names = tree.functions;
  const all = total(tree) || 1;
  const called: number[][] = tree.nodes.map(() => []);
  tree.nodes.forEach(([, parent], at) => called[parent]?.push(at));
  const rows: Rows<Frame> = [];
  let row = tree.nodes.length ? [{ at: 0, from: 0, place: 0 }] : [];
  while (row.length) {
    const below: typeof row = [];
    rows.push(
      row.map(({ at, from, place }) => {
        const [named, , own, spent] = tree.nodes[at]!;
        const name = names[named] ?? "";
        const id = pathHash(place, name);
        let next = from;
        for (const callee of called[at]!.toSorted((a, b) => order(names, tree, a, b))) {
          below.push({ at: callee, from: next, place: id });
          next += tree.nodes[callee]![3];
        }
        const frame = { id: id.toString(36), name, from, to: from + spent, own };
        if (!earlier) return { ...frame, color: kind(name, rows.length) };
        const [share, before] = [spent / all, shares?.get(id) ?? 0];
        const color = changeColor(change(share, before, tree, earlier), Math.max(share, before));
        return { ...frame, before, color };
      }),
    );
    row = below;
  }
  return rows;
}

function order(names: string[], { nodes }: Tree, a: number, b: number): number {
  const [left, right] = [names[nodes[a]![0]]!, names[nodes[b]![0]]!];
  return left < right ? -1 : left > right ? 1 : 0;
}

/** Hash of the call path, which identifies a position consistently across trees. */
function pathHash(parent: number, name: string): number {
  let low = (parent % 2 ** 32) | 0;
  let high = Math.floor(parent / 2 ** 32) + 1;
  for (let at = 0; at < name.length; at++) {
    low = Math.imul(low ^ name.charCodeAt(at), 0x01000193);
    high = Math.imul(high ^ name.charCodeAt(at), 0x2c1b3c6d) ^ (low >>> 15);
  }
  return (high >>> 11) * 2 ** 32 + (low >>> 0);
}

function sharesByPath(tree: Tree): Map<number, number> {
  const places: number[] = [];
  const all = total(tree) || 1;
  const shares = new Map<number, number>();
  tree.nodes.forEach(([named, parent, , spent]) => {
    const place = pathHash(
      parent < 0 ? 0 : places[parent]!,
      parent < 0 ? tree.functions[0]! : tree.functions[named]!,
    );
    places.push(place);
    shares.set(place, spent / all);
  });
  return shares;
}

/** Color for a function's category, derived from its name prefix. */
function kind(name: string, depth: number): string {
  if (depth === 0) return "--flame-root";
  if (name.startsWith("[t] ")) return "--flame-thread";
  if (name.startsWith("[k] ")) return "--flame-kernel";
  return name.startsWith("[") ? "--flame-unnamed" : "--flame-program";
}

/** Agents sample at 99 Hz, so each sample represents this much time. */
const SAMPLE_MICROS = 10_101;

/** Hundreds of functions are compared, so with the usual two, chance would color several. */
const STANDARD_ERRORS_MIN = 3;

/**
 * Change in share relative to the baseline, or 0 if it is within sampling noise. The noise is that of the
 * share in both profiles together, because a short baseline lacks rare functions by chance.
 */
function change(now: number, before: number, tree: Tree, earlier: Tree): number {
  const samplesOf = (tree: Tree) => Math.max(total(tree) / SAMPLE_MICROS, 1);
  const [samples, samplesBefore] = [samplesOf(tree), samplesOf(earlier)];
  const pooled = (now * samples + before * samplesBefore) / (samples + samplesBefore);
  const error = Math.sqrt(pooled * (1 - pooled) * (1 / samples + 1 / samplesBefore));
  return Math.abs(now - before) > STANDARD_ERRORS_MIN * error ? now - before : 0;
}

/** Color for a change, relative to the larger of the two shares. */
function changeColor(change: number, largest: number): string {
  const relative = Math.abs(change) / largest;
  if (!change || relative < 0.1) return "--flame-same";
  const strength = relative < 0.35 ? 1 : relative < 0.7 ? 2 : 3;
  return `--flame-${change > 0 ? "more" : "less"}-${strength}`;
}

/** A function's time across all call sites, as fractions of the total. */
export interface FunctionTime {
  name: string;
  own: number;
  total: number;
  /** Change in self time (`own`); 0 if within sampling noise. */
  change: number;
}

/** Time per function, including functions that appear only in the baseline. */
export function functions(tree: Tree, before?: Tree): FunctionTime[] {
  const now = byFunction(tree);
  const then = before && byFunction(before);
  return [...new Set([...now.keys(), ...(then?.keys() ?? [])])]
    .map((name) => {
      const [own, total] = now.get(name) ?? [0, 0];
      const grown = before ? change(own, then?.get(name)?.[0] ?? 0, tree, before) : 0;
      return { name, own, total, change: grown };
    })
    .filter(({ name, own, change }) => !name.startsWith("[t] ") && (own > 0 || change !== 0))
    .toSorted((a, b) => b.own - a.own);
}

function byFunction(tree: Tree): Map<string, [number, number]> {
  const all = total(tree) || 1;
  const times = tree.times.slice(1).map(([own, spent], at): [string, [number, number]] => {
    return [tree.functions[at + 1]!, [own / all, spent / all]];
  });
  return new Map(times);
}

/** Fraction of time spent in matching frames, counting nested matches once. */
export function matchedShare(rows: Rows<Frame>, isMatch: (frame: Frame) => boolean): number {
  const all = rows[0]?.[0];
  if (!all) return 0;
  let found = 0;
  let covered: Frame[] = [];
  for (const row of rows) {
    const fresh = row.filter((frame) => isMatch(frame) && !isWithin(covered, frame));
    found += fresh.reduce((sum, { from, to }) => sum + to - from, 0);
    if (fresh.length) covered = [...covered, ...fresh].toSorted((a, b) => a.from - b.from);
  }
  return found / (all.to - all.from || 1);
}

function isWithin(covered: Frame[], { from }: Frame): boolean {
  const above = covered[firstEndingAfter(covered, from)];
  return above !== undefined && above.from <= from;
}

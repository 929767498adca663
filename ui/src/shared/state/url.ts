/** Encodes and decodes the time range in the URL. */

/** A time range in seconds: relative to now, or between two Unix timestamps. */
export type Time = { last: number } | { from: number; to: number };

export const DEFAULT_TIME: Time = { last: 900 };

/** The side bar's selector. Each is a tag of the filter, and a URL parameter that every link carries over. */
export const SELECTOR_TAGS = ["environment", "namespace"] as const;

/** What the previous page was limited to, and this one is not. Its heading says so. */
export const DROPPED = "dropped";

/** The parameters that decide which rows a list has. `start` and `row` are positions in it. */
const SELECTING = [
  "filter",
  "last",
  "from",
  "to",
  "pattern",
  "box",
  "sort",
  "status",
  "version",
  "find",
  "group",
  ...SELECTOR_TAGS,
];

const UNITS: [string, number][] = [
  ["d", 86_400],
  ["h", 3_600],
  ["m", 60],
  ["s", 1],
];

/** Formats 900 as "15m". */
export function formatDuration(seconds: number): string {
  const [unit, size] = UNITS.find(([, size]) => seconds % size === 0) ?? ["s", 1];
  return `${seconds / size}${unit}`;
}

/** Parses "15m" as 900; returns undefined for invalid input. */
export function parseDuration(text: string): number | undefined {
  const found = /^(\d{1,6})([smhd])$/.exec(text.trim());
  const size = UNITS.find(([unit]) => unit === found?.[2])?.[1];
  const seconds = Number(found?.[1]) * (size ?? 0);
  return seconds > 0 ? seconds : undefined;
}

/** Invalid parameters are ignored. */
export function readTime(parameters: URLSearchParams): Time {
  const from = Date.parse(parameters.get("from") ?? "") / 1000;
  const to = Date.parse(parameters.get("to") ?? "") / 1000;
  if (from < to) return { from, to };
  const last = parseDuration(parameters.get("last") ?? "");
  return last ? { last } : DEFAULT_TIME;
}

/** URL parameters for a time range; undefined values are omitted. */
export function timeParameters(time: Time): Record<string, string | undefined> {
  if ("last" in time) {
    const isDefault = "last" in DEFAULT_TIME && time.last === DEFAULT_TIME.last;
    return { last: isDefault ? undefined : formatDuration(time.last), from: undefined, to: undefined };
  }
  const text = (seconds: number) => new Date(Math.round(seconds) * 1000).toISOString().replace(".000Z", "Z");
  return { last: undefined, from: text(time.from), to: text(time.to) };
}

/** Applies changes to URL parameters. Undefined or an empty string removes a parameter. */
export function changed(
  parameters: URLSearchParams,
  changes: Record<string, string | undefined>,
): URLSearchParams {
  const result = new URLSearchParams(parameters);
  for (const [name, value] of Object.entries(changes)) {
    if (value) result.set(name, value);
    else result.delete(name);
  }
  // A later page of another selection would hide that selection's first rows.
  if (SELECTING.some((name) => result.get(name) !== parameters.get(name))) {
    for (const name of ["start", "row", DROPPED]) if (!changes[name]) result.delete(name);
  }
  return result;
}

/** URL parameters for the time range that extends `seconds` to either side of a time in Unix microseconds. */
export const around = (micros: number, seconds: number, until = micros) =>
  timeParameters({ from: Math.floor(micros / 1e6 - seconds), to: Math.ceil(until / 1e6 + seconds) });

/**
 * A range of the `last` seconds starts at a multiple of this, so that whole rows of the rollups serve it.
 */
export const startUnit = (last: number) => (last < 900 ? 1 : last < 86_400 ? 60 : 3_600);

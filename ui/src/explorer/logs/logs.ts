/** What only log lines have: patterns, levels, colors and JSON fields. */

import { quoted } from "../../shared/filter/filter";
import { whereIn } from "../../shared/filter/statement";
import type { Selection } from "../signals";

const FIELDS_MAX = 200;
/** The node's limit on a regular expression, less a margin. */
const REGEX_BYTES_MAX = 1_000;

export const WILDCARD = "<_>";

export const escapedRegex = (text: string) => text.replace(/[\\.+*?()|[\]{}^$]/g, "\\$&");

/** A condition on the lines of a pattern. One that ends in `…` describes only their start. */
export function hasPattern(pattern: string): string {
  const texts = pattern.replace(/…$/, "").split(WILDCARD);
  // Numbers may be padded.
  const parts = texts.map((text, at) => (at ? " *\\S+" : "^") + escapedRegex(text));
  if (!pattern.endsWith("…")) parts.push("$");
  while (parts.length > 1 && new Blob(parts).size > REGEX_BYTES_MAX) parts.pop();
  return `body REGEXP ${quoted(parts.join(""))}`;
}

export function patternsPath({ time, filter, more = [] }: Selection): string {
  const condition = whereIn("logs", time, filter, ...more).replace(/^WHERE /, "");
  return `/v1/log-patterns?${new URLSearchParams({ filter: condition })}`;
}

/** A text without a terminal's colors and other control sequences. */
export const decolorized = (text: string) =>
  text
    .split("\x1b[")
    .map((part, at) => (at ? part.replace(/^[ -?]*[@-~]/, "") : part))
    .join("");

/** The fields of a body that is a JSON object. */
export function bodyFields(body: string): [string, string][] {
  const flatten = (name: string, value: unknown): [string, string][] => {
    if (value === null) return [];
    if (typeof value !== "object" || Array.isArray(value)) {
      return [[name, typeof value === "string" ? value : JSON.stringify(value)]];
    }
    return Object.entries(value).flatMap(([key, inner]) => flatten(`${name}.${key}`, inner));
  };
  // Long IDs would lose digits as numbers.
  const exact = (_: string, value: unknown, context?: { source: string }) =>
    Number.isInteger(value) && !Number.isSafeInteger(value) ? (context?.source ?? value) : value;
  try {
    return /^\s*\{/.test(body)
      ? [...new Map(flatten("body", JSON.parse(body, exact)))].slice(0, FIELDS_MAX)
      : [];
  } catch {
    return [];
  }
}

/** The CSS class for a level. */
export const toneOf = (level: string) => ({ fatal: "bad", error: "bad", warn: "warn" })[level] ?? "quiet";

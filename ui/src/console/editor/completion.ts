/** Determines what can be completed at a position in an SQL statement. catalog.ts fetches the candidates. */

import type { CompletionTarget } from "../../shared/api/catalog";

/** A completion site, starting at offset `from`. */
export interface CompletionSite {
  from: number;
  target: CompletionTarget;
}

/** Table assumed until the statement names one. */
const DEFAULT_TABLE = "application";

/** Matches a name followed by a string comparison: `host = `, `host NOT LIKE `, `host IN ('a', `. */
const COMPARED =
  /(`[^`]+`|[\w.]+)\s*(?:[=!<>]+|(?:not\s+)?(?:i?like|regexp)|(?:not\s+)?in\s*\((?:[^()]*,)?)\s*$/i;

export function completionSite(text: string, at: number): CompletionSite | undefined {
  const before = text.slice(0, at);
  const table = /\bfrom\s+[`"]?(\w+)/i.exec(text)?.[1] ?? DEFAULT_TABLE;
  const quote = openQuote(before);
  if (quote >= 0) {
    const tag = COMPARED.exec(before.slice(0, quote))?.[1];
    const typed = before.slice(quote + 1);
    return tag ? { from: quote + 1, target: { kind: "values", table, tag, typed } } : undefined;
  }
  const from = at - /[\w.]*$/.exec(before)![0].length;
  const rest = before.slice(0, from);
  // A new name, or a number.
  if (/\bas\s+$/i.test(rest) || /^\d/.test(before.slice(from))) return undefined;
  const target = (): CompletionTarget => {
    if (/\bfrom\s+$/i.test(rest)) return { kind: "tables" };
    if (/^\s*show\s+$/i.test(rest)) return { kind: "shows" };
    if (/^\s*show\s+tag\s+$/i.test(rest)) return { kind: "tags", table };
    return { kind: "columns", table };
  };
  return { from, target: target() };
}

/** The names that a statement gives with AS. */
export const aliasesOf = (text: string) => [
  ...new Set(Array.from(text.matchAll(/\bas\s+(?:(\w+)|`([^`]+)`)/gi), (found) => (found[1] ?? found[2])!)),
];

/** Quotes an identifier if needed; label names may contain special characters. */
export const quoteIdentifier = (name: string) => (/^[\w.]*$/.test(name) ? name : `\`${name}\``);

/** Offset of the quote that opens an unterminated string, or -1. */
function openQuote(text: string): number {
  let open = -1;
  for (let at = 0; at < text.length; at++) {
    if (text[at] === "\\") at += 1;
    else if (text[at] === "'") open = open < 0 ? at : -1;
  }
  return open;
}

/** A query error and its position. Lines and columns are 1-based. */
export interface QueryError {
  message: string;
  /** Suggested fix; may be empty. */
  advice: string;
  line: number;
  column: number;
}

/** Parses an error such as `no table x (line 1, column 26); did you mean y?`. */
export function queryError(text: string): QueryError {
  const [, message = text, line, column, advice = ""] =
    /^(.*) \(line (\d+), column (\d+)\)(?:; )?(.*)$/s.exec(text) ?? [];
  return { message, advice, line: Number(line ?? 0), column: Number(column ?? 0) };
}

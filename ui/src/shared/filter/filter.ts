/** Writes terms in the filter syntax of docs/filters.md. Only the node reads them. */

import type { Schema } from "../api/types";

export type Scope = Schema["FilterScope"];

/** The statuses that count as errors, on every page and in the CLI. */
export const ERROR_STATUSES = ["client error", "server error", "timeout"];
export const LEVELS = ["unknown", "trace", "debug", "info", "warn", "error", "fatal"];

/** Whether a name can be the tag of a term. */
export const isTag = (name: string) => /^[a-z][a-z0-9_]*(\.[\w./-]+)?$/i.test(name);

/** Whether a text has the form of a trace ID, or of the ID of a request. */
export const isTraceId = (text: string) =>
  /^([\da-f]{16}|[\da-f]{32}|[\da-f]{8}(-[\da-f]{4}){3}-[\da-f]{12}|\d{13,}(-\d+){6})$/i.test(text);

/** A text in quotes. On its own, that is a search for it. */
export const phrase = (text: string) => `"${text.replace(/["\\]/g, "\\$&")}"`;

/** Quotes a value if needed. */
export const literal = (value: string) => (/^$|^[=~'‘“]|[\s",]/.test(value) ? phrase(value) : value);

/** Builds a `tag=value` term, for exactly that value. Without quotes, `protocol=HTTP` includes HTTP2. */
export const term = (tag: string, value: string) =>
  `${tag}=${(tag === "protocol" ? phrase : literal)(value)}`;

/** Adds a term to a filter unless it is there already. */
export const withTerm = (filter: string, added: string) =>
  ` ${filter} `.includes(` ${added} `) ? filter : `${filter} ${added}`.trim();

export const withoutTerm = (filter: string, removed: string) =>
  ` ${filter} `.replace(` ${removed} `, " ").trim();

/** Quotes an SQL string literal. */
export const quoted = (text: string) => `'${text.replace(/[\\']/g, "\\$&")}'`;

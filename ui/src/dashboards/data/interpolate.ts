/** Replaces variables in queries, titles and links. Their values may come from a hostile URL. */

import { ApiError } from "../../shared/api/client";
import { SQL_OPAQUE, type Language } from "../../shared/charts/query";
import { quoted } from "../../shared/filter/filter";

/** What a variable stands for. */
export interface Binding {
  values: string[];
  /** What the user sees of each value, if that differs. */
  texts?: string[];
  /** Why it has no values. The queries that use it fail. */
  failure?: Pick<ApiError, "message" | "advice" | "status">;
  /** Set if "All" is selected. Unless it is empty, queries get it as it is. */
  all?: string;
  /** Whether it may have several values, which makes it a regular expression in PromQL and LogQL. */
  isList?: boolean;
  /** Whether the values are the dashboard's own, and so may be any part of a query. */
  isTrusted?: boolean;
}

export type Bindings = Map<string, Binding>;

export const REFERENCE = /\$(\w+)|\$\{([^}:]+)(?::([^}]+))?\}|\[\[(\w+)(?::(\w+))?\]\]/g;
const PROMQL_STRING = /("(?:[^"\\]|\\.)*"|'(?:[^'\\]|\\.)*'|`[^`]*`)/s;
/** What cannot end a string or start a call. */
const HARMLESS = /^[\p{L}\p{N}_.:@/*|, -]*$/u;

export const trusted = (value: string | number): Binding => ({ values: [`${value}`], isTrusted: true });

function regex(values: string[]): string {
  const escaped = values.map((value) => value.replace(/[\\^$*+?.()|[\]{}]/g, "\\$&"));
  return escaped.length === 1 ? escaped[0]! : `(${escaped.join("|")})`;
}

const FORMATS = new Map<string, (values: string[], name: string) => string>(
  Object.entries({
    regex,
    text: (values: string[]) => values.join(" + "),
    pipe: (values: string[]) => values.join("|"),
    json: (values: string[]) => JSON.stringify(values.length === 1 ? values[0] : values),
    doublequote: (values: string[]) => values.map((value) => JSON.stringify(value)).join(","),
    singlequote: (values: string[]) => values.map(quoted).join(","),
    sqlstring: (values: string[]) => values.map(quoted).join(","),
    percentencode: (values: string[]) => encodeURIComponent(values.join(",").toWellFormed()),
    queryparam: (values: string[], name: string) =>
      `${new URLSearchParams(values.map((it) => [`var-${name}`, it]))}`,
  }),
);
const QUOTING_FORMATS = ["json", "doublequote", "singlequote", "sqlstring"];

const formatted = (values: string[], name: string, format = "") =>
  FORMATS.get(format)?.(values, name) ?? values.join(",");

type Replacer = (binding: Binding, name: string, format: string | undefined, offset: number) => string;

/** Unknown names stay, such as `$1` in label_replace. */
function replace(text: string, bindings: Bindings, replacer: Replacer, usualFormat?: string): string {
  return text.replace(REFERENCE, (all, ...groups: [string?, string?, string?, string?, string?, number?]) => {
    const [name, format] = [(groups[0] ?? groups[1] ?? groups[3])!, groups[2] ?? groups[4] ?? usualFormat];
    const binding = bindings.get(name);
    if (!binding) return all;
    const values = (format === "text" && binding.texts) || binding.values;
    return replacer({ ...binding, values }, name, format, groups[5]!);
  });
}

const asText: Replacer = ({ values, all, failure }, name, format = "text") =>
  failure ? `$${name}` : all !== undefined ? "All" : formatted(values, name, format);

/** For legends, regular expressions and other text. */
export const inText = (text: string, bindings: Bindings) => replace(text, bindings, asText);

/** A title has the values as their picker shows them. */
export const inTitle = (text: string, bindings: Bindings) => replace(text, bindings, asText, "text");

/** Values are encoded, unless the URL starts with one or it has a format. */
export const inUrl = (text: string, bindings: Bindings) =>
  replace(text, bindings, ({ values, all, isTrusted }, name, format, offset) => {
    if (all !== undefined) return formatted(["$__all"], name, format);
    // In a quoted value of a filter, such as %22${name}%22, which Grafana has no format for.
    const isQuoted = text.slice(0, offset).endsWith("%22");
    const own = isQuoted ? values.map((value) => value.replace(/["\\]/g, "\\$&")) : values;
    return formatted(own, name, format ?? (isTrusted || offset === 0 ? "raw" : "percentencode"));
  });

export function inQuery(query: string, language: Language, bindings: Bindings): string {
  const parts = query.split(language === "sql" ? SQL_OPAQUE : PROMQL_STRING).map((part, at, split) => {
    const isEquality = /=\s*$/.test(split[at - 1] ?? "");
    const quote = at % 2 ? part[0]! : "";
    // An identifier or a comment.
    if (language === "sql" && quote && quote !== "'") return part;
    return replace(part, bindings, ({ values, all, isList, isTrusted, failure }, name, format) => {
      if (failure) throw new ApiError(failure.message, failure.advice, failure.status);
      if (all) return all;
      const isRegex = !format && language !== "sql" && isList && !(isEquality && values.length === 1);
      const text = formatted(values, name, isRegex ? "regex" : format);
      if (quote === '"' || quote === "'") return text.replace(new RegExp(`[\\\\${quote}]`, "g"), "\\$&");
      if (quote && !text.includes(quote)) return text;
      if (!quote && QUOTING_FORMATS.includes(format ?? "")) return text;
      if (language === "sql" && !format) return values.map(quoted).join(", ") || "''";
      if (isTrusted || values.every((value) => HARMLESS.test(value))) return text;
      throw new ApiError(`The value of $${name} would change the query.`, "Choose another value.", 422);
    });
  });
  return parts.join("");
}

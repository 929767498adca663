/** The options of a dashboard's variables, and which are selected. */

import type { ApiError } from "../../shared/api/client";
import type { Labels } from "../../shared/api/prometheus";
import { bucketSeconds } from "../../shared/state/buckets";
import { formatDuration, parseDuration } from "../../shared/state/url";
import { inQuery, inText, REFERENCE, type Binding, type Bindings } from "./interpolate";
import { languageOf, regexOf, type Variable } from "./model";
import { callApi, runSql, selectorOf, withRange, type Context, type Result } from "./queries";

export interface Option {
  text: string;
  value: string;
}

export const ALL = "$__all";
/** Older exports append "_interval_" and the variable's name. */
const AUTO = "$__auto";
export const VARIABLE_TYPES = ["query", "custom", "textbox", "constant", "interval", "datasource"];

const collator = new Intl.Collator("en", { numeric: true });

export function queryOf({ query }: Variable): string {
  if (typeof query === "string") return query;
  if (query?.label && !query.query)
    return `label_values(${query.stream ? `${query.stream}, ` : ""}${query.label})`;
  return `${query?.query ?? ""}`;
}

export const dependsOn = (variable: Variable, name: string) =>
  [...queryOf(variable).matchAll(REFERENCE)].some((found) => (found[1] ?? found[2] ?? found[4]) === name);

/** The options that the dashboard itself lists. */
function listed(variable: Variable): Option[] {
  const query = queryOf(variable);
  if (["constant", "textbox"].includes(variable.type)) return [{ text: query, value: query }];
  if (!["custom", "interval"].includes(variable.type)) return [];
  const options = (query.match(/(?:\\,|[^,])+/g) ?? []).map((item) => {
    const [text = "", value = text] = item.replaceAll("\\,", ",").split(" : ");
    return { text: text.trim(), value: value.trim() };
  });
  return variable.type === "interval" && variable.auto
    ? [{ text: "auto", value: AUTO }, ...options]
    : options;
}

function autoInterval({ auto_count: count, auto_min: least = "10s" }: Variable, { range }: Context): Binding {
  const seconds = Math.max(bucketSeconds(range, Number(count) || 30), parseDuration(`${least}`) ?? 1);
  return { values: [formatDuration(seconds)], texts: ["auto"], isTrusted: true };
}

/** Grafana's text for each series of `query_result`, on which dashboards' regular expressions rely. */
function resultTexts({ resultType, result }: Result): string[] {
  if (resultType !== "vector") return [`${(result as unknown[])[1]}`];
  return result.map(({ metric: { __name__: name = "", ...labels } = {}, value = [0, ""] }) => {
    const pairs = Object.entries(labels).map(([label, text]) => `${label}="${text}"`);
    return `${name}{${pairs.join(",")}} ${value[1]} ${Number(value[0]) * 1_000}`;
  });
}

async function queried(variable: Variable, context: Context, signal?: AbortSignal): Promise<string[]> {
  const language = languageOf(variable.datasource);
  if (!language) return [];
  const text = inQuery(queryOf(variable), language, withRange(context)).trim();
  if (language === "sql") {
    const { tables } = await runSql({ language, text, target: {}, refId: "", step: 60 }, context, signal);
    const { columns, rows } = tables[0]!;
    const at = Math.max(
      columns.findIndex(({ name }) => name === "display_name"),
      0,
    );
    return rows.map((row) => `${row[at] ?? ""}`);
  }
  const range = { start: `${Math.floor(context.range.from)}`, end: `${Math.ceil(context.range.to)}` };
  const call = async <T>(path: string, parameters: Labels) =>
    (await callApi<T>(language, path, parameters, signal)).data;
  const matching = (selector?: string) => ({
    ...range,
    ...(selector && { [language === "logql" ? "query" : "match[]"]: selector }),
  });
  const [, name, inside = ""] =
    /^(label_values|label_names|metrics|query_result)\s*\((.*)\)$/s.exec(text) ?? [];
  if (name === "label_values") {
    const [, selector, label = ""] = /^(?:(.*),)?\s*([^,]*?)\s*$/s.exec(inside)!;
    return (
      (await call<string[] | undefined>(`label/${encodeURIComponent(label)}/values`, matching(selector))) ??
      []
    );
  }
  if (name === "label_names") return call("labels", matching(inside));
  if (name === "metrics") {
    return (await call<string[]>("label/__name__/values", range)).filter((metric) =>
      new RegExp(inside).test(metric),
    );
  }
  if (!name) return (await call<Labels[]>("series", matching(text))).map(selectorOf);
  return resultTexts(await call<Result>("query", { query: inside, time: range.end }));
}

/** `context` has the variables that precede this one. */
export async function optionsOf(
  variable: Variable,
  context: Context,
  signal?: AbortSignal,
): Promise<Option[]> {
  if (variable.type !== "query") return listed(variable);
  const pattern = variable.regex ? regexOf(inText(variable.regex, context.bindings)) : /.+/s;
  const found = await queried(variable, context, signal);
  const options = found.flatMap((whole) => {
    const match = pattern.exec(whole);
    const value = match && (match.groups?.value ?? match.groups?.text ?? match[1] ?? whole);
    return value ? [[value, { text: match.groups?.text ?? value, value }] as const] : [];
  });
  const unique = [...new Map(options).values()];
  // Grafana's odd orders are ascending.
  const sign = Number(variable.sort) % 2 ? 1 : -1;
  return variable.sort ? unique.sort((a, b) => sign * collator.compare(a.text, b.text)) : unique;
}

/** The values that a dashboard has as its default. */
export const defaultsOf = ({ current }: Variable) => [current?.value ?? []].flat().map(String);

export function setDefaults(variable: Variable, values: string[]) {
  const value = variable.multi ? values : values[0];
  variable.current = values.length ? { text: value, value } : undefined;
}

/** What the URL selects for a variable. */
export interface Choice {
  values: string[];
  /** Whether panels are repeated for its values, so that "All" must list them. */
  isRepeated?: boolean;
}

async function bind(
  variable: Variable,
  { values: chosen, isRepeated }: Choice,
  context: Context,
  signal?: AbortSignal,
): Promise<Binding> {
  const { type, multi, includeAll, allValue } = variable;
  const isList = Boolean(multi || includeAll);
  const saved = defaultsOf(variable);
  const own = listed(variable).map(({ value }) => value);
  if (type === "constant") return { values: own, isTrusted: true };
  if (type === "datasource" || !VARIABLE_TYPES.includes(type)) return { values: saved };
  const wanted = chosen.length ? chosen : saved;
  if (own[0] === AUTO && (wanted[0] ?? AUTO).startsWith(AUTO)) return autoInterval(variable, context);
  const isAll = includeAll && (!wanted.length || wanted.includes(ALL));
  // The options are loaded only if they are needed, or when the user opens the list.
  if (isAll && allValue && !isRepeated) return { values: [], all: allValue, isList };
  const isGiven = !isAll && (chosen.length || (type === "textbox" && saved.length));
  const isListNeeded = !isGiven || variable.regex?.includes("?<text>");
  const options = isListNeeded ? await optionsOf(variable, context, signal) : listed(variable);
  const texts = new Map(options.map(({ text, value }) => [value, text]));
  const binding = (values: string[], isTrusted: boolean): Binding => {
    return { values, texts: values.map((value) => texts.get(value) ?? value), isList, isTrusted };
  };
  if (isGiven) {
    const values = multi ? wanted : wanted.slice(0, 1);
    return binding(
      values,
      values.every((value) => own.includes(value) || saved.includes(value)),
    );
  }
  const [all, valid] = [[...texts.keys()], saved.filter((value) => texts.has(value))];
  if (isAll || (includeAll && !valid.length))
    return { ...binding(all, type !== "query"), all: allValue ?? "" };
  if (!valid.length && all[0] === AUTO) return autoInterval(variable, context);
  return binding(valid.length ? valid : [all[0] ?? ""], type !== "query");
}

/** Binds the variables in order, except those that `context` has already. A failure is part of a binding. */
export async function bindAll(
  variables: Variable[],
  choices: Map<string, Choice>,
  context: Context,
  signal?: AbortSignal,
): Promise<Bindings> {
  const bindings = new Map(context.bindings);
  for (const variable of variables.filter(({ name }) => !context.bindings.has(name))) {
    const failed = (error: Error): Binding => {
      signal?.throwIfAborted();
      // Other errors are those of its regular expression.
      const { advice = "", status = 400 } = error as Partial<ApiError>;
      // A position would be one in a part of its query.
      const message = `Variable $${variable.name}: ${error.message.replace(/\b\d+:\d+: /, "")}`;
      return { values: [], failure: { message, advice: advice || `Check ${queryOf(variable)}`, status } };
    };
    const choice = choices.get(variable.name) ?? { values: [] };
    bindings.set(variable.name, await bind(variable, choice, { ...context, bindings }, signal).catch(failed));
  }
  return bindings;
}

/** The options of a dashboard's variables, and which are selected. */

import { ApiError } from "../../shared/api/client";
import type { Labels } from "../../shared/api/prometheus";
import { inQuery, inText, REFERENCE, type Binding, type Bindings } from "./interpolate";
import { languageOf, regexOf, type Variable } from "./model";
import { callApi, runSql, selectorOf, withRange, type Context, type Result } from "./queries";

export interface Option {
  text: string;
  value: string;
}

export const ALL = "$__all";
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
  return (query.match(/(?:\\,|[^,])+/g) ?? []).map((item) => {
    const [text = "", value = text] = item.replaceAll("\\,", ",").split(" : ");
    return { text: text.trim(), value: value.trim() };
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
  const { result } = await call<Result>("query", { query: inside, time: range.end });
  return result.map(
    ({ metric = {}, value = [0, ""] }) => `${selectorOf(metric)} ${value[1]} ${Number(value[0]) * 1_000}`,
  );
}

/** `context` has the variables that precede this one. */
export async function optionsOf(
  variable: Variable,
  context: Context,
  signal?: AbortSignal,
): Promise<Option[]> {
  if (variable.type !== "query") return listed(variable);
  const pattern = variable.regex ? regexOf(inText(variable.regex, context.bindings)) : /.+/s;
  const found = await queried(variable, context, signal).catch((error: unknown) => {
    if (!(error instanceof ApiError)) throw error;
    throw new ApiError(`Variable $${variable.name}: ${error.message}`, error.advice, error.status);
  });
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

async function bind(
  variable: Variable,
  chosen: string[],
  context: Context,
  signal?: AbortSignal,
): Promise<Binding> {
  const { type, multi, includeAll, allValue, current } = variable;
  const isList = Boolean(multi || includeAll);
  const saved = [current?.value ?? []].flat().map(String);
  const own = listed(variable).map(({ value }) => value);
  if (type === "constant") return { values: own, isTrusted: true };
  if (type === "datasource" || !VARIABLE_TYPES.includes(type)) return { values: saved };
  const wanted = chosen.length ? chosen : saved;
  const isAll = includeAll && (!wanted.length || wanted.includes(ALL));
  // The options are loaded only if they are needed, or when the user opens the list.
  if (isAll && allValue) return { values: [], all: allValue, isList };
  if (!isAll && (chosen.length || (type === "textbox" && saved.length))) {
    const values = multi ? wanted : wanted.slice(0, 1);
    return {
      values,
      isList,
      isTrusted: values.every((value) => own.includes(value) || saved.includes(value)),
    };
  }
  const options = (await optionsOf(variable, context, signal)).map(({ value }) => value);
  const valid = saved.filter((value) => options.includes(value));
  const isTrusted = type !== "query";
  if (isAll || (includeAll && !valid.length))
    return { values: options, all: allValue ?? "", isList, isTrusted };
  return { values: valid.length ? valid : [options[0] ?? ""], isList, isTrusted };
}

/** Binds the variables in order, except those that `context` has already. */
export async function bindAll(
  variables: Variable[],
  chosen: Map<string, string[]>,
  context: Context,
  signal?: AbortSignal,
): Promise<Bindings> {
  const bindings = new Map(context.bindings);
  for (const variable of variables.filter(({ name }) => !context.bindings.has(name))) {
    bindings.set(
      variable.name,
      await bind(variable, chosen.get(variable.name) ?? [], { ...context, bindings }, signal),
    );
  }
  return bindings;
}

/** Translates a filter into TraceQL or LogQL, as the start of a query. */

import { compile, type Comparison, type Condition } from "../../shared/filter/filter";
import { escapedRegex } from "../logs/logs";

export interface Translation {
  query: string;
  /** The terms that the language has no equivalent of. */
  omitted: string[];
}

const string = (text: string) => JSON.stringify(text);
const isNumber = (text: string) => /^-?\d+(\.\d+)?$/.test(text);

/** A regular expression for the whole value, or undefined if the comparison is numeric. */
function regex({ operator, value }: Comparison): string | undefined {
  const text = escapedRegex(value);
  const forms = { "=": text, is: `(?i)${text}`, starts: `(?i)${text}.*`, contains: `(?is).*${text}.*` };
  return Object.hasOwn(forms, operator) ? forms[operator as keyof typeof forms] : undefined;
}

/** The label of a tag that both languages have. */
function tagLabel(column: string): string | undefined {
  const tags = /^(auto_(?:service|namespace|environment)|host|pod|pod_group|pod_cluster|az|region)(?:_1)?$/;
  return tags.exec(column)?.[1]?.replace("auto_service", "service");
}

const SPAN_FIELDS = new Map([
  ["span_name", "name"],
  ["trace_id", "trace:id"],
  ["request_type", "span.http.request.method"],
  ["response_code", "span.http.response.status_code"],
]);

function spanComparison(comparison: Comparison): string | undefined {
  const { column, operator, value } = comparison;
  const sign = /^[=<>]/.test(operator) ? operator : undefined;
  if (column === "response_duration") return sign && `duration ${sign} ${value}us`;
  if (column === "span_kind_str")
    return sign === "=" && /^[a-z]+$/.test(value) ? `kind = ${value}` : undefined;
  if (column === "response_status_str") return value === "normal" ? "status != error" : undefined;
  const [, scope, key] = /^`(attribute|resource)\.([\w.]+)`$/.exec(column) ?? [];
  const field = key
    ? `${scope === "resource" ? scope : ""}.${key}`
    : (SPAN_FIELDS.get(column) ?? (tagLabel(column) && `resource.metaflow.${tagLabel(column)}`));
  if (!field) return undefined;
  if (operator === "class") return `(${field} >= ${value} && ${field} < ${Number(value) + 100})`;
  if (!sign) return `${field} =~ ${string(regex(comparison)!)}`;
  if (sign !== "=" || column === "response_code")
    return isNumber(value) ? `${field} ${sign} ${value}` : undefined;
  // Attributes keep their types in TraceQL.
  const typed = key && (isNumber(value) || /^(true|false)$/.test(value));
  return typed ? `(${field} = ${value} || ${field} = ${string(value)})` : `${field} = ${string(value)}`;
}

function spanCondition({ any, isNegated }: Condition): string | undefined {
  const isError =
    any.length > 1 &&
    any.every(({ column, value }) => column === "response_status_str" && value !== "normal");
  const parts = isError ? ["status = error"] : any.map(spanComparison);
  if (parts.includes(undefined)) return undefined;
  return isNegated || parts.length > 1 ? `${isNegated ? "!" : ""}(${parts.join(" || ")})` : parts[0];
}

export function toTraceQL(filter: string): Translation {
  const { conditions } = compile(filter, "spans");
  return {
    query: `{ ${conditions.flatMap((one) => spanCondition(one) ?? []).join(" && ")} }`,
    omitted: conditions.filter((one) => !spanCondition(one)).map(({ text }) => text),
  };
}

const OWN_LABELS = new Map([
  ["level_str", "detected_level"],
  ["trace_id", "trace_id"],
]);

/** The level `fatal` includes the lines whose `detected_level` is `critical`. */
const withCritical = (one: Comparison): Comparison[] =>
  one.column === "level_str" && one.value === "fatal" ? [one, { ...one, value: "critical" }] : [one];

/** A matcher of the stream selector, or a stage if it starts with `|` or `!`. */
function logCondition({ any: all, isNegated }: Condition): string | undefined {
  const own = all.filter(({ column }) => column !== "app_service" || all[0]!.column === column);
  const any = own.flatMap(withCritical);
  const { column, operator, value } = any[0]!;
  if (column === "body" && operator === "contains") {
    const texts = any.map(({ value }) => escapedRegex(value)).join("|");
    return `${isNegated ? "!~" : "|~"} ${string(`(?i)${texts}`)}`;
  }
  const [, map, key] = /^`(label|attribute|body)\.(.+)`$/.exec(column) ?? [];
  const tag = tagLabel(column);
  const label = key?.replace(/\W/g, "_") ?? (tag ? `metaflow_${tag}` : OWN_LABELS.get(column));
  const regexes = any.map(regex);
  if (!label || regexes.includes(undefined)) return undefined;
  const matcher =
    any.length === 1 && operator === "="
      ? `${label}${isNegated ? "!=" : "="}${string(value)}`
      : `${label}${isNegated ? "!~" : "=~"}${string(regexes.join("|"))}`;
  return tag || map === "label" ? matcher : map === "body" ? `| json | ${matcher}` : `| ${matcher}`;
}

export function toLogQL(filter: string): Translation {
  const { conditions } = compile(filter, "logs");
  const parts = conditions.flatMap((one) => logCondition(one) ?? []);
  const { stages = [], matchers = [] } = Object.groupBy(parts, (part) =>
    /^[|!]/.test(part) ? "stages" : "matchers",
  );
  return {
    query: [`{${matchers.join(", ") || 'service_name=~".+"'}}`, ...stages].join(" "),
    omitted: conditions.filter((one) => !logCondition(one)).map(({ text }) => text),
  };
}

/**
 * Translates the filter syntax of docs/filters.md, such as `shop code=5xx duration>1s -curl`, into SQL.
 *
 * The CLI has the same syntax in crates/cli/src/explore/filter.rs. Both are tested with filter.cases.json.
 */

export interface Term {
  /** The term as typed, and its offset. */
  text: string;
  at: number;
  /** Empty for free text. */
  tag: string;
  operator: string;
  /** Alternatives. Empty if the term is incomplete. */
  values: string[];
  isNegated: boolean;
}

/** What is filtered: request metrics, individual requests, spans or log records. */
export type Scope = "services" | "requests" | "spans" | "logs";

export interface Comparison {
  column: string;
  /** `is`, `starts` and `contains` ignore case. `class` matches a hundred codes from the value on. */
  operator: "=" | "<" | "<=" | ">" | ">=" | "is" | "starts" | "contains" | "class";
  value: string;
}

/** A term that holds if any comparison does, or if negated, none. */
export interface Condition {
  text: string;
  any: Comparison[];
  isNegated: boolean;
}

/** Aliases for frequently used tags. */
export const TAGS: Record<string, string> = {
  service: "auto_service",
  client: "auto_service_0",
  server: "auto_service_1",
  instance: "auto_instance",
  environment: "auto_environment",
  namespace: "auto_namespace",
  cluster: "pod_cluster",
  workload: "pod_group",
  zone: "az",
  protocol: "l7_protocol_str",
  status: "response_status_str",
  method: "request_type",
  domain: "request_domain",
  resource: "request_resource",
  exception: "response_exception",
  code: "response_code",
  duration: "response_duration",
  size: "response_length",
  port: "server_port",
  trace: "trace_id",
  level: "level_str",
};

/** 0 is success in gRPC and DNS, but also the code of a request without a response. */
const HAS_CODE = "(response_code != 0 OR response_status_str = 'normal')";

/** The statuses that count as errors, on every page and in the CLI. */
export const ERROR_STATUSES = ["client error", "server error", "timeout"];
export const STATUSES = ["ok", "error", ...ERROR_STATUSES, "unknown"];
export const LEVELS = ["unknown", "trace", "debug", "info", "warn", "error", "fatal"];

const UNITS: Record<string, { factors: Record<string, number>; expected: string }> = {
  response_duration: {
    factors: { "": 1, us: 1, µs: 1, ms: 1e3, s: 1e6, m: 6e7, h: 3.6e9 },
    expected: "a duration such as 250ms",
  },
  response_length: {
    factors: { "": 1, b: 1, kb: 1e3, mb: 1e6, gb: 1e9, kib: 2 ** 10, mib: 2 ** 20, gib: 2 ** 30 },
    expected: "a size such as 10kB",
  },
};

const ONLY_LOGS = /^(level|body|severity|label\.)/;
const ONLY_SPANS = /^(span_name|span_kind|status_code|status_message|scope|peer_|resource\.)/;
const ONLY_REQUESTS = /^(request_|response_|l7_|endpoint|server_port|client_port|user_agent)|_0$/;

/** Attribute tags may contain dots: `k8s.label.app.kubernetes.io/name`. */
const TERM = /(-?)(?:([a-z][a-z0-9_]*(?:\.[\w./-]+)?)(!=|!~|<=|>=|=|~|<|>))?((?:"(?:[^"\\]|\\.?)*"?|\S)*)/gis;
const VALUE = /"((?:[^"\\]|\\.?)*)"?|[^,]+/gs;

/** Whether a name can be the tag of a term. Such a name is also safe in SQL. */
export const isTag = (name: string) => /^[a-z][a-z0-9_]*(\.[\w./-]+)?$/i.test(name);

/** Whether a text has the form of a trace ID, or of the ID of a request. */
export const isTraceId = (text: string) =>
  /^([\da-f]{16}|[\da-f]{32}|[\da-f]{8}(-[\da-f]{4}){3}-[\da-f]{12}|\d{13,}(-\d+){6})$/i.test(text);

export function parseFilter(filter: string): Term[] {
  return Array.from(filter.matchAll(TERM), (found) => {
    const [text, minus, tag = "", operator = "~", list = ""] = found;
    const values = Array.from(
      list.matchAll(VALUE),
      ([plain, inside]) => inside?.replace(/\\(.)/gs, "$1") ?? plain,
    );
    return { text, at: found.index, tag, operator, values, isNegated: minus === "-" };
  }).filter(({ tag, values }) => tag || values.some(Boolean));
}

/** Quotes a value if needed. */
export const literal = (value: string) =>
  /^$|^[=~'‘“]|[\s",]/.test(value) ? `"${value.replace(/["\\]/g, "\\$&")}"` : value;

/** Builds a `tag=value` term. */
export const term = (tag: string, value: string) => `${tag}=${literal(value)}`;

/** Adds a term to a filter unless it is there already. */
export const withTerm = (filter: string, added: string) =>
  parseFilter(filter).some(({ text }) => text === added) ? filter : `${filter} ${added}`.trim();

/** The SQL column for a tag or its alias. */
export const column = (tag: string) =>
  Object.hasOwn(TAGS, tag) ? TAGS[tag]! : tag.includes(".") ? `\`${tag}\`` : tag;

class InvalidTerm extends Error {}

/** Resolves a filter. Invalid terms are left out and listed in `problems`. The node validates tag names. */
export function compile(filter: string, scope: Scope): { conditions: Condition[]; problems: string[] } {
  const conditions: Condition[] = [];
  const problems: string[] = [];
  for (const { text, tag, operator, values, isNegated } of parseFilter(filter)) {
    try {
      if (/^([!=<>]?=|!?~|<|>)$/.test(text)) {
        throw new InvalidTerm("write tag=value without spaces, or quote it to search for it");
      }
      if (text === "OR" || text === "AND") {
        throw new InvalidTerm(
          "all terms must match; write tag=a,b for alternatives, or quote it to search for it",
        );
      }
      if (!values.length) throw new InvalidTerm("expected a value");
      const list = text.slice(text.indexOf(operator) + operator.length);
      if (/[<>]/.test(operator) && /^(?!").*,/s.test(list)) {
        throw new InvalidTerm("expected one value; write 1.5 or 1500 without a comma");
      }
      // `==`, `=~` and other quotes would become part of the value, which then matches nothing.
      if (/^!?=$/.test(operator) && /^[=~'‘“]/.test(list)) {
        throw new InvalidTerm("write tag=value or tag~text, and quote a value with double quotes");
      }
      const any = values.flatMap((value) =>
        tag ? compare(column(tag), operator.replace("!", ""), value, scope) : search(value, scope),
      );
      conditions.push({ text, any, isNegated: isNegated !== operator.startsWith("!") });
    } catch (error) {
      if (!(error instanceof InvalidTerm)) throw error;
      problems.push(`${text}: ${error.message}`);
    }
  }
  return { conditions, problems };
}

function search(value: string, scope: Scope): Comparison[] {
  const columns = {
    // A service's figures should not be those of its few endpoints that mention another service.
    services: [value.startsWith("/") ? "endpoint" : "auto_service"],
    requests: ["auto_service", "endpoint", "request_resource", "response_exception"],
    spans: ["auto_service", "span_name", "request_resource", "response_exception"],
    logs: ["body"],
  }[scope];
  return columns.map((column) => ({ column, operator: "contains", value }));
}

function compare(column: string, sign: string, value: string, scope: Scope): Comparison[] {
  const foreign = [scope === "logs" ? ONLY_REQUESTS : ONLY_LOGS, ...(scope === "spans" ? [] : [ONLY_SPANS])];
  if (foreign.some((tags) => tags.test(column.replaceAll("`", "")))) {
    throw new InvalidTerm(`does not apply to ${scope === "services" ? "requests" : scope}`);
  }
  const operator = (sign === "~" ? "contains" : sign) as Comparison["operator"];
  const oneOf = (values: string[]) => values.map((value): Comparison => ({ column, operator: "=", value }));
  const name = value.toLowerCase();
  if (operator === "contains") return [{ column, operator, value }];
  if (Object.hasOwn(UNITS, column)) return [{ column, operator, value: measure(column, name) }];
  if (column === "level_str") return oneOf(levels(operator, name));
  if (column === "response_code") {
    if (operator === "=" && /^\dxx$/.test(name))
      return [{ column, operator: "class", value: `${name[0]}00` }];
    if (!/^-?\d+$/.test(name)) throw new InvalidTerm("expected a number, or = and a class such as 5xx");
  }
  if (operator !== "=") return [{ column, operator, value }];
  if (column === "response_status_str") {
    if (/^\d(\d\d|xx)$/.test(name)) return compare("response_code", sign, name, scope);
    return oneOf(statuses(name.replace(/[_-]/g, " ")));
  }
  if (column === "l7_protocol_str") return [{ column, operator: "starts", value }];
  if (column === "request_type") return [{ column, operator: "is", value }];
  // Senders of logs have their own name for the service.
  if (column === "auto_service" && scope === "logs") {
    return [...oneOf([value]), { column: "app_service", operator, value }];
  }
  return oneOf([value]);
}

function measure(column: string, value: string): string {
  const { factors, expected } = UNITS[column]!;
  const [, number, unit = "?"] = /^(\d{1,12}(?:\.\d+)?)([a-zµ]{0,3})$/.exec(value) ?? [];
  if (!factors[unit]) throw new InvalidTerm(`expected ${expected}`);
  return `${Math.round(Number(number) * factors[unit])}`;
}

function statuses(name: string): string[] {
  if (name === "ok" || name === "normal") return ["normal"];
  if (!STATUSES.includes(name)) throw new InvalidTerm(`expected one of ${STATUSES.join(", ")}`);
  return name === "error" ? ERROR_STATUSES : [name];
}

function levels(operator: string, name: string): string[] {
  const wanted = LEVELS.indexOf(name === "warning" ? "warn" : name);
  if (wanted < 0) throw new InvalidTerm(`expected one of ${LEVELS.join(", ")}`);
  const found = LEVELS.filter((_, at) => operator.includes(at < wanted ? "<" : at > wanted ? ">" : "="));
  if (!found.length) throw new InvalidTerm("there is no such level");
  return found;
}

/** WHERE conditions for a filter; empty if the filter is empty. */
export function conditions(filter: string, scope: Scope = "services", render = toSql): string[] {
  return compile(filter, scope).conditions.map(({ any, isNegated }) => {
    const sql = any.map(render).join(" OR ");
    return isNegated ? `NOT (${sql})` : any.length > 1 ? `(${sql})` : sql;
  });
}

export function toSql({ column, operator, value }: Comparison): string {
  const like = (before: string, after: string) =>
    `${column} ILIKE ${quoted(before + value.replace(/[\\%_]/g, "\\$&") + after)}`;
  if (operator === "contains") return like("%", "%");
  if (operator === "starts") return like("", "%");
  if (operator === "is") return like("", "");
  if (operator === "class") return `${column} BETWEEN ${value} AND ${Number(value) + 99}`;
  const sql = `${column} ${operator} ${quoted(value)}`;
  return column === "response_code" && operator.startsWith("<") ? `(${sql} AND ${HAS_CODE})` : sql;
}

/** Evaluates a comparison without the node, for live requests. */
export function holds({ operator, value }: Comparison, found: string): boolean {
  const [have, want] = [found.toLowerCase(), value.toLowerCase()];
  const difference = Number(found) - Number(value);
  return {
    "=": found === value,
    "<": difference < 0,
    "<=": difference <= 0,
    ">": difference > 0,
    ">=": difference >= 0,
    is: have === want,
    starts: have.startsWith(want),
    contains: have.includes(want),
    class: difference >= 0 && difference < 100,
  }[operator];
}

/** Quotes an SQL string literal. */
export const quoted = (text: string) => `'${text.replace(/[\\']/g, "\\$&")}'`;

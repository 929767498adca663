/**
 * Translates the filter syntax, such as `shop host=web-1 code>=500 -curl`, into SQL conditions.
 *
 * A bare word matches a substring of the service name. A tag (see docs/reference.md) is followed by `=`,
 * `!=`, `~` (contains), `!~`, `<`, `>`, `<=` or `>=`. A leading minus negates a term. Values with spaces are
 * quoted; a backslash escapes a quote. Tag names are validated by the node.
 */

export interface Term {
  /** The term as typed. */
  text: string;
  /** Empty for a bare word. */
  tag: string;
  operator: string;
  value: string;
  isNegated: boolean;
}

/** Aliases for frequently used tags. */
const TAGS: Record<string, string> = {
  service: "auto_service",
  client: "auto_service_0",
  server: "auto_service_1",
  instance: "auto_instance",
  namespace: "pod_ns",
  cluster: "pod_cluster",
  workload: "pod_group",
  zone: "az",
  protocol: "l7_protocol_str",
  status: "response_status_str",
  method: "request_type",
  domain: "request_domain",
  code: "response_code",
  duration: "response_duration",
  port: "server_port",
};

/** Attribute tags may contain dots: `k8s.label.app.kubernetes.io/name`. */
const TERM = /(-?)(?:([a-z][a-z0-9_]*(?:\.[\w./-]+)?)(!=|!~|<=|>=|=|~|<|>))?("(?:[^"\\]|\\.)*"?|\S+)/gi;

export function parseFilter(text: string): Term[] {
  return Array.from(text.matchAll(TERM), ([text, minus, tag = "", operator = "~", value = ""]) => ({
    text,
    tag,
    operator,
    value: unquoted(value),
    isNegated: minus === "-",
  })).filter((term) => term.value !== "" || term.tag !== "");
}

const unquoted = (value: string) =>
  value.startsWith('"') ? value.replace(/^"|"$/g, "").replace(/\\(.)/g, "$1") : value;

/** Builds a `tag=value` term, quoting the value if needed. */
export function term(tag: string, value: string): string {
  return /^$|[\s"]/.test(value) ? `${tag}="${value.replace(/["\\]/g, "\\$&")}"` : `${tag}=${value}`;
}

/** The SQL column that a term refers to. */
export const column = ({ tag }: Term) =>
  TAGS[tag] ?? (tag.includes(".") ? `\`${tag}\`` : tag || "auto_service");

/** WHERE conditions for a filter; empty if the filter is empty. */
export function conditions(text: string): string[] {
  return parseFilter(text).map((term) => {
    const condition = compare(column(term), term.operator, term.value);
    return term.isNegated ? `NOT (${condition})` : condition;
  });
}

function compare(tag: string, operator: string, value: string): string {
  if (operator === "~") return `${tag} ILIKE ${quoted(`%${escaped(value)}%`)}`;
  if (operator === "!~") return `NOT (${tag} ILIKE ${quoted(`%${escaped(value)}%`)})`;
  return `${tag} ${operator} ${quoted(value)}`;
}

/** Escapes LIKE wildcards. */
const escaped = (text: string) => text.replace(/[\\%_]/g, "\\$&");

/** Quotes an SQL string literal. */
export const quoted = (text: string) => `'${text.replace(/[\\']/g, "\\$&")}'`;

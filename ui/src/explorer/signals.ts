/** What differs between requests, spans and logs. Fields are named as in the filter (docs/filters.md). */

import { column, ERROR_STATUSES, isTag, quoted } from "../shared/filter/filter";
import { spanColumn } from "../shared/filter/spans";
import { whereIn } from "../shared/filter/statement";
import type { Time } from "../shared/state/url";

export interface Signal {
  /** Also its table, its page and the filter's scope. */
  name: "requests" | "spans" | "logs";
  title: string;
  /** Integers that order rows and make up their IDs. The first is the time, which many rows may share. */
  keys: string[];
  /** The condition on failed rows. */
  errors: string;
  /** The field that leads to a row's trace. */
  trace: string;
  /** Defaults, which the URL can replace. */
  columns: string[];
  facets: string[];
  groups: string[];
  /** What a row's details have, and what comparisons examine. */
  tags: string[];
  /** Likewise, the JSON objects of further fields. */
  maps: string[];
}

export const ERRORS = `response_status_str IN (${ERROR_STATUSES.map(quoted).join(", ")})`;

const words = (text: string) => text.trim().split(/\s+/);

const PLACE = words(`auto_environment auto_namespace pod_cluster pod_group pod pod_node container
  container.image process host az region ip`);
const LABELS = ["k8s.label", "cloud.tag", "tag"];
const ofServer = (tags: string[]) => tags.map((tag) => `${tag}_1`);

export const REQUESTS: Signal = {
  name: "requests",
  title: "Requests",
  keys: [
    "start_time",
    "time",
    "cityHash64(end_time, agent_id, flow_id, req_tcp_seq, resp_tcp_seq, request_id, span_id)",
  ],
  errors: ERRORS,
  trace: "_id",
  columns: words("client server request response_result status duration other"),
  facets: words("server status code endpoint protocol"),
  groups: words("server endpoint"),
  tags: [
    ...words(`server endpoint method domain resource protocol version status code exception response_result
      duration size request_length user_agent trace auto_instance_1`),
    ...ofServer(PLACE),
    ...words("port client pod_0 host_0 az_0 ip_0"),
  ],
  maps: ["attribute", ...ofServer(LABELS)],
};

export const SPANS: Signal = {
  name: "spans",
  title: "Spans",
  keys: ["start_time", "time", "span_key"],
  errors: ERRORS,
  trace: "trace",
  columns: words("service span_kind_str span_name status duration"),
  facets: words("service span_kind_str status span_name pod"),
  groups: words("service span_name"),
  tags: [
    ...words(`service span_name span_kind_str status code exception duration peer_service scope_name trace
      span_id parent_span_id`),
    ...PLACE,
  ],
  maps: ["attribute", "resource", ...LABELS],
};

export const LOGS: Signal = {
  name: "logs",
  title: "Logs",
  keys: ["end_time", "agent_id", "batch_seq", "position"],
  errors: "level >= 5",
  trace: "trace",
  columns: words("level service body"),
  facets: words("service level host pod"),
  groups: words("service level"),
  tags: [...words("service level severity_text trace span_id tenant pid"), ...PLACE],
  maps: ["label", "attribute", ...LABELS],
};

export const SIGNALS = [REQUESTS, SPANS, LOGS];

/** Counts rows, or those with a condition. A weight includes the sampled-out ones that a row stands for. */
export const countOf = (isWeighted: boolean, condition = "") =>
  isWeighted
    ? `sum${condition ? `If(weight, ${condition})` : "(weight)"}`
    : `count${condition && "If"}(${condition})`;

/** The SQL for a field. */
export const sqlOf = (signal: Signal, tag: string) =>
  signal.name === "spans" ? spanColumn(column(tag)) : column(tag);

/** The fields in a URL parameter. They become SQL, so anything but a tag's name is dropped. */
export function fieldsIn(parameter: string, defaults: string[]): string[] {
  const tags = [...new Set(parameter.split(","))].filter(isTag);
  return tags.length ? tags : defaults;
}

const TITLES = new Map([
  ["span_name", "Name"],
  ["span_kind_str", "Kind"],
  ["response_result", "Result"],
  ["other", "Other side"],
  ["body", "Message"],
]);

export const titleOf = (tag: string) =>
  TITLES.get(tag) ?? (/^[a-z]+$/.test(tag) ? tag[0]!.toUpperCase() + tag.slice(1) : tag);

/** The rows that a page is about. */
export interface Selection {
  signal: Signal;
  time: Time;
  filter: string;
  /** Further SQL conditions. */
  more?: string[];
}

export const from = ({ signal, time, filter, more = [] }: Selection, ...further: string[]) =>
  `FROM ${signal.name} ${whereIn(signal.name, time, filter, ...more, ...further)}`;

export type { Query } from "../shared/api/rows";

/** Display title of a request. SQL statements already start with their verb. */
export function requestTitle({ type, resource }: { type: string; resource: string }): string {
  const hasPrefix = `${resource} `.toUpperCase().startsWith(`${type} `.toUpperCase());
  // These types only say how a statement was sent.
  return hasPrefix || (/^(QUERY|EXECUTE)$/.test(type) && resource) ? resource : `${type} ${resource}`.trim();
}

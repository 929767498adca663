/** Profiling queries. stacks.ts turns the results into flame graphs and tables. */

import { post } from "../shared/api/client";
import type { ResponseOf } from "../shared/api/types";
import { seriesQuery } from "../shared/charts/query";
import { conditions as filterConditions, quoted } from "../shared/filter/filter";
import { bucketSeconds, where } from "../shared/filter/statement";
import type { Time } from "../shared/state/url";
import { settingHints } from "./settingHints";
import type { Range, Tree } from "./stacks";

/** URL path segment that selects all processes. */
export const ALL = "*";

/** Groupings for the profile list. */
export const GROUPS = [
  { key: "process", name: "Processes", tag: "app_service" },
  { key: "service", name: "Services", tag: "auto_service" },
  { key: "host", name: "Hosts", tag: "host" },
];
export type Group = (typeof GROUPS)[number];

export const EVENTS = [
  { key: "on-cpu", name: "On-CPU", about: "time spent running on a CPU" },
  { key: "off-cpu", name: "Off-CPU", about: "time spent waiting" },
];

/** Selects the samples to query. */
export interface ProfileSelector {
  /** Process or service name; empty or ALL selects all. */
  name: string;
  host: string;
  event: string;
  /** The environment and the namespace. */
  filter?: string;
}

function conditions({ name, host, filter = "" }: ProfileSelector): string[] {
  const own = `(app_service = ${quoted(name)} OR auto_service = ${quoted(name)})`;
  return [
    ...(name && name !== ALL ? [own] : []),
    ...(host ? [`host = ${quoted(host)}`] : []),
    ...filterConditions(filter),
  ];
}

export const LISTED_MAX = 1_000;

export function listStatement(group: Group, selector: ProfileSelector, time: Time): string {
  const event = `profile_event_type = ${quoted(selector.event)}`;
  return `SELECT ${group.tag} AS name, Sum(profile_value) AS spent, Uniq(app_service) AS processes,
  Uniq(host) AS hosts, min(time) AS first
FROM in_process ${where(time, "", event, ...conditions(selector))}
GROUP BY name ORDER BY spent DESC LIMIT ${LISTED_MAX}`;
}

/** Rows aggregate five seconds of samples, so narrower buckets would have gaps. */
const BUCKET_SECONDS_MIN = 10;

export function seriesStatement(selector: ProfileSelector, time: Time): string {
  const width = Math.max(bucketSeconds(time, 90), BUCKET_SECONDS_MIN);
  const event = `profile_event_type = ${quoted(selector.event)}`;
  return `SELECT time(time, ${width}, 1, 0) AS t, Sum(profile_value) AS spent
FROM in_process ${where(time, "", event, ...conditions(selector))} GROUP BY t ORDER BY t`;
}

export const chartQuery = (selector: ProfileSelector) =>
  seriesQuery({
    metrics: "PerSecond(Sum(profile_value)) / 1000000 AS threads",
    table: "in_process",
    more: [`profile_event_type = ${quoted(selector.event)}`, ...conditions(selector)],
  });

export async function tree(
  selector: ProfileSelector,
  { from, to }: Range,
  signal: AbortSignal,
): Promise<Tree & { hints: string[] }> {
  const body = {
    tag_filter: conditions(selector).join(" AND "),
    profile_event_type: selector.event,
    time_start: Math.floor(from),
    time_end: Math.ceil(to),
  };
  const { DATA: data } = await post<ResponseOf<"profile">>("/v1/profile/ProfileTracing", body, signal);
  const name = selector.name === ALL ? "all processes" : selector.name;
  return {
    functions: [name, ...data.functions.slice(1)],
    nodes: data.node_values.values,
    times: data.function_values.values,
    isTruncated: data.truncated,
    hints: data.hints,
  };
}

/** A short period is enough to tell which runtime a service has, and keeps the query cheap. */
const HINT_SECONDS = 120;

export async function serviceHints(name: string, { from, to }: Range, signal: AbortSignal) {
  const range = { from: Math.max(from, to - HINT_SECONDS), to };
  return settingHints((await tree({ name, host: "", event: "on-cpu" }, range, signal)).functions);
}

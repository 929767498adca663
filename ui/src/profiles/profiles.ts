/** Profiling queries. stacks.ts turns the results into flame graphs and tables. */

import { post } from "../shared/api/client";
import { explore, pageRequest } from "../shared/api/page";
import type { ResponseOf } from "../shared/api/types";
import { term } from "../shared/filter/filter";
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

const nameOf = ({ name }: ProfileSelector) => (name === ALL ? "" : name);
const filterOf = ({ host, filter = "" }: ProfileSelector) => `${filter} ${host && term("host", host)}`.trim();

const requestOf = (selector: ProfileSelector, time: Time) => ({
  ...pageRequest(time, filterOf(selector)),
  event: selector.event,
  name: nameOf(selector),
});

export const loadList = (group: Group, selector: ProfileSelector, time: Time, signal: AbortSignal) =>
  explore("profiles", { ...requestOf(selector, time), group: group.tag }, signal);

/** The average number of busy threads, as in the list, and the seconds that have samples. */
export async function loadAverage(selector: ProfileSelector, time: Time, signal: AbortSignal) {
  const { rows, seconds } = await explore(
    "profiles",
    { ...requestOf(selector, time), group: "profile_event_type" },
    signal,
  );
  return { threads: rows[0]?.threads ?? 0, seconds };
}

export const loadChart = (selector: ProfileSelector, time: Time, signal: AbortSignal) =>
  explore("profile_chart", requestOf(selector, time), signal);

export async function tree(
  selector: ProfileSelector,
  { from, to }: Range,
  signal: AbortSignal,
): Promise<Tree & { hints: string[] }> {
  const body = {
    app_service: nameOf(selector),
    filter: filterOf(selector),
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

/** Queries for the service list, and processing of their results. */

import type { State } from "../shared/api/conditions";
import type { Finding } from "../shared/api/diagnosis";
import { known, noteLimit, number, text, type Query, type QueryResult, type Row } from "../shared/api/rows";
import { quoted } from "../shared/filter/filter";
import {
  anyPending,
  callsSource,
  distinctSource,
  fleetBucketSeconds,
  hasClientOrEndpointTag,
  isFinerThanEdges,
  latest,
  needsRequestLog,
  queryRequests,
  type Range,
  rangeOf,
  REQUESTS,
  seconds,
  source,
  where,
  whereClosed,
  withRates,
  withRatesByTime,
} from "../shared/filter/statement";
import type { Time } from "../shared/state/url";

export interface Service {
  name: string;
  /** For example "process", "pod_service" or "ip". */
  kind: string;
  protocols: string;
  /** Those with requests in the last hour of the range. */
  instances: number;
  /** Requests per second. */
  rate: number;
  /** Fractions of all requests. */
  errors: number;
  serverErrors: number;
  state: State;
  /** Whether any request waited 10 s or more for a response. */
  hasPending: boolean;
  /** The Unix time of its last request. */
  lastRequest: number;
  /** Microseconds; null if no request had a response. */
  p50: number | null;
  p95: number | null;
  callers: string[];
  callersCount: number;
  /** Request rate per time bucket; only set for the busiest services. */
  timeSeries: number[];
}

const SERVICES_MAX = 5_000;
/** Maximum number of services with a sparkline. */
const SPARKLINES_MAX = 300;
const BUCKETS = 30;
/** Maximum number of callers that the list names for a service. */
const CALLERS_MAX = 3;
/** Up to this many services are named in the query for their callers, which then skips the others' rows. */
const NAMED_MAX = 100;
/** Above this many requests per second, a new caller is listed only when its first minute has closed. */
const LIVE_CALLERS_RATE_MAX = 500;
export const NOTHING: QueryResult = { columns: [], rows: [], notes: [] };

export const PERCENTILES = "Percentile(rrt, 0.5) AS p50, Percentile(rrt, 0.95) AS p95";

/** Error margin of the percentiles: that of the histograms, or none if the filter needs single requests. */
export const latencyAccuracy = (filter: string) => (needsRequestLog(filter) ? "" : "(± 9 %)");

const INSTANCES = "Uniq(auto_instance) AS instances";

/** The last statement is empty if the first one can count the instances. */
function statements(time: Time, filter: string): [string, string, string] {
  const byServer = source("application", filter);
  const recent = whereClosed(latest(time), filter);
  // Rollups by instance have many more histograms than those by service. A filter may need them anyway, or
  // single requests. With one that only other rollups serve, counting instances would take raw rows.
  const readsInstances = needsRequestLog(filter) || (filter && !hasClientOrEndpointTag(filter));
  const hasInstances = readsInstances
    ? seconds(latest(time)) === seconds(time)
    : recent === where(time, filter);
  return [
    `SELECT auto_service, Enum(auto_service_type) AS kind, TopK(l7_protocol_str, 3) AS protocols,
  ${REQUESTS}, Sum(error) AS errors, Sum(server_error) AS server_errors, Sum(timeout) AS timeouts,
  ${anyPending(filter)} AS waiting, max(time) AS last_request,
  ${PERCENTILES}${hasInstances ? `, ${INSTANCES}` : ""}
FROM ${byServer} ${where(time, filter)}
GROUP BY auto_service, kind HAVING requests > 0 OR waiting > 0 ORDER BY requests DESC LIMIT ${SERVICES_MAX}`,
    `SELECT time(time, ${fleetBucketSeconds(time, BUCKETS)}, 1, 0) AS t, auto_service,
  Sum(request) AS requests
FROM ${byServer} ${whereClosed(time, filter)}
GROUP BY t, auto_service ORDER BY t SLIMIT ${SPARKLINES_MAX}`,
    hasInstances
      ? ""
      : `SELECT auto_service, ${INSTANCES} FROM ${distinctSource(latest(time), filter)} ${recent}
GROUP BY auto_service LIMIT ${SERVICES_MAX}`,
  ];
}

/** The part of a range whose callers are listed. For a longer one, they could cost far more than the rest. */
const callersTime = (time: Time, filter: string) =>
  isFinerThanEdges(filter) && source("application", filter) === "application" ? latest(time) : time;

const isBusy = (listed: Service[]) => listed.reduce((sum, { rate }) => sum + rate, 0) > LIVE_CALLERS_RATE_MAX;

/** The heading of the callers, which says how they differ from the rest of the list. */
export function callersHeading(time: Time, filter: string, listed: Service[]) {
  const shown = callersTime(time, filter);
  const isDelayed = isBusy(listed) && whereClosed(shown, filter) !== where(shown, filter);
  const notes = [seconds(shown) !== seconds(time) && "last hour", isDelayed && "delayed"].filter(Boolean);
  return {
    name: notes.length ? `Callers (${notes.join(", ")})` : "Callers",
    title: isDelayed ? "With this much traffic, a new caller takes up to 90 s to appear" : undefined,
  };
}

/** A separate query, because one with client tags reports the clients' latencies. */
async function loadCallers(query: Query, time: Time, filter: string, listed: Service[]) {
  const names = listed.map(({ name }) => quoted(name)).join(", ");
  const servers = filter && listed.length <= NAMED_MAX ? [`auto_service_1 IN (${names})`] : [];
  return query(`SELECT auto_service_1, TopK(auto_service_0, ${CALLERS_MAX}) AS callers,
  Uniq(auto_service_0) AS callers_count
FROM ${await callsSource(query, time, filter)}
${(isBusy(listed) ? whereClosed : where)(time, filter, ...servers)}
GROUP BY auto_service_1 LIMIT ${SERVICES_MAX}`);
}

/** Loads the list. `early` gets its rows without their details. */
export async function loadServices(
  query: Query,
  { time, filter }: { time: Time; filter: string },
  range: Range,
  early?: (listed: Service[]) => void,
): Promise<{ active: Service[]; notes: string[] }> {
  const [totals, timeSeries, instances] = statements(time, filter);
  const figures = queryRequests(query, totals, time, range, { isFiltered: Boolean(filter) });
  const callers = figures.then((data) => {
    const listed = services([data, NOTHING, NOTHING, NOTHING], rangeOf(totals, range));
    early?.(listed);
    return listed.length ? loadCallers(query, callersTime(time, filter), filter, listed) : NOTHING;
  });
  const all = [figures, query(timeSeries), callers, instances ? query(instances) : NOTHING] as const;
  const active = services(await Promise.all(all), rangeOf(totals, range), rangeOf(timeSeries, range));
  return { active, notes: noteLimit(await figures, SERVICES_MAX, "busiest services").notes };
}

/** Server errors weigh more than client errors: a request for a missing page is not a service failure. */
export function stateOf(errors: number, serverErrors: number): State {
  if (serverErrors >= 0.05) return "failing";
  return serverErrors >= 0.01 || errors >= 0.1 ? "errors" : "fine";
}

/** The findings whose cause or victim is one of these services. */
export function findingsAbout(findings: Finding[], services: { name: string }[]): Finding[] {
  const names = new Set(services.map(({ name }) => name));
  return findings.filter(({ service, affected }) => [service, ...affected].some((name) => names.has(name)));
}

/** Joins totals, time series, callers and instances. `range` is the time for which the data is complete. */
export function services(
  answers: [QueryResult, QueryResult, QueryResult, QueryResult],
  range: Range,
  seriesRange = range,
): Service[] {
  const figures = withRates(answers[0], range);
  const instancesOf = new Map(answers[3].rows.map((row) => [row.auto_service, row]));
  const callersOf = new Map(answers[2].rows.map((row) => [row.auto_service_1, row]));
  const seriesOf = Map.groupBy(
    sinceFirst(withRatesByTime(answers[1], seriesRange).rows),
    (row) => row.auto_service,
  );
  return figures.rows.map((row) => {
    const callers = callersOf.get(row.auto_service ?? null);
    const share = (value: number) => value / Math.max(number(row, "requests"), 1);
    const errors = share(number(row, "errors") + number(row, "timeouts"));
    const serverErrors = share(number(row, "server_errors") + number(row, "timeouts"));
    return {
      name: text(row, "auto_service"),
      kind: text(row, "kind"),
      protocols: text(row, "protocols").replaceAll(",", ", "),
      instances: number(instancesOf.get(row.auto_service ?? null) ?? row, "instances"),
      rate: number(row, "rate"),
      errors,
      serverErrors,
      state: stateOf(errors, serverErrors),
      hasPending: number(row, "waiting") > 0,
      lastRequest: number(row, "last_request"),
      p50: known(row, "p50"),
      p95: known(row, "p95"),
      callers: callerNames(text(callers, "callers"), number(callers, "callers_count")),
      callersCount: number(callers, "callers_count"),
      timeSeries: (seriesOf.get(row.auto_service ?? null) ?? []).map((point) => number(point, "rate")),
    };
  });
}

/** Splits the result of `TopK`, whose separator may also occur in a name. Empty if that is ambiguous. */
function callerNames(joined: string, count: number): string[] {
  const names = (count === 1 ? [joined] : joined.split(",")).filter(Boolean);
  return names.length > Math.min(count, CALLERS_MAX) ? [] : [...new Set(names)];
}

/**
 * Trims the time before the first request, when no agent was running. Keeps at least a third of the range.
 */
function sinceFirst(rows: Row[]): Row[] {
  const first = rows.find((row) => number(row, "requests") > 0);
  const latest = number(rows[Math.floor((rows.length * 2) / 3)], "t");
  const from = Math.min(number(first, "t"), latest);
  return rows.filter((row) => number(row, "t") >= from);
}

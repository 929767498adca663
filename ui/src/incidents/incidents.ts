/** Stored incidents (docs/diagnosis.md), and the health of services over time that follows from them. */

import { get } from "../shared/api/client";
import { CONDITIONS, type Condition } from "../shared/api/conditions";
import { zoneParameter } from "../shared/api/diagnosis";
import { getPage } from "../shared/api/page";
import type { ResponseOf, Schema } from "../shared/api/types";
import type { Time } from "../shared/state/url";
import { view } from "../shared/state/view.svelte";

export type Incident = Schema["Incident"];
export type Incidents = Schema["Incidents"];
export type Range = Schema["Period"];

/** A time in which a service was unhealthy. */
export interface Episode extends Range {
  state: Condition;
  incident: Incident;
}

/** A row of the overview. */
export interface History {
  service: string;
  /** When it had requests. */
  active: Range[];
  /** The worst last, so that it is drawn on top. */
  episodes: Episode[];
  deployments: Schema["Deployment"][];
  /** The share of the range in which it was unhealthy. */
  unhealthy: number;
  /** Its condition at the end of the range, if that is bad. */
  latest?: Condition;
}

const severity = (state: Condition) => Object.keys(CONDITIONS).indexOf(state);

export const incidentLink = (id: string) => view.link(`/incidents/${encodeURIComponent(id)}`);

export function incidents({ from, to }: Range, signal: AbortSignal, service = ""): Promise<Incidents> {
  const range = { from: `${Math.max(Math.floor(from), 0)}`, to: `${Math.ceil(to)}` };
  return get(
    `/v1/incidents?${new URLSearchParams({ ...range, service, limit: "1000", ...zoneParameter() })}`,
    signal,
  );
}

export const incident = (id: string, signal: AbortSignal): Promise<Incident> =>
  get(`/v1/incidents/${encodeURIComponent(id)}?${new URLSearchParams(zoneParameter())}`, signal);

export function status({ end, accepted, continued_in }: Incident): string {
  if (end === null || end === undefined) return "open";
  return continued_in ? "merged" : accepted ? "accepted" : "ended";
}

export const activeServices = (time: Time, filter: string, signal: AbortSignal) =>
  getPage<ResponseOf<"active_services">>("/v1/services/active", time, filter, signal);

/**
 * The services, the worst first. With `isFiltered`, those without requests are left out even if they had
 * incidents.
 */
export function histories(
  active: Map<string, Range[]>,
  all: Incidents,
  range: Range,
  isFiltered: boolean,
): History[] {
  const episodes = all.incidents.flatMap((incident) =>
    incident.impact.map(({ service, state, start, end }) => {
      const [from, to] = [Math.max(start, range.from), Math.min(end ?? Infinity, range.to)];
      return { service, state, incident, from, to };
    }),
  );
  const byService = Map.groupBy(
    episodes.filter(({ from, to }) => from <= to),
    ({ service }) => service,
  );
  const deployed = Map.groupBy(all.deployments, ({ service }) => service);
  const rows = [...new Set([...active.keys(), ...(isFiltered ? [] : byService.keys())])].map((service) => {
    const own = (byService.get(service) ?? []).toSorted((a, b) => severity(b.state) - severity(a.state));
    return {
      service,
      active: active.get(service) ?? [],
      episodes: own,
      deployments: deployed.get(service) ?? [],
      unhealthy: covered(own) / Math.max(range.to - range.from, 1),
      latest: own.findLast(({ to }) => to >= range.to)?.state,
    };
  });
  const rank = ({ latest }: History) => severity(latest ?? "healthy");
  return rows.sort(
    (a, b) => rank(a) - rank(b) || b.unhealthy - a.unhealthy || a.service.localeCompare(b.service),
  );
}

/** The seconds that at least one of the ranges has. */
function covered(ranges: Range[]): number {
  let [seconds, end] = [0, -Infinity];
  for (const { from, to } of ranges.toSorted((a, b) => a.from - b.from)) {
    seconds += Math.max(to - Math.max(from, end), 0);
    end = Math.max(end, to);
  }
  return seconds;
}

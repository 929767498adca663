/** The node's diagnosis (docs/diagnosis.md): findings, service health and changes. */

import { literal } from "../filter/filter";
import { preferences } from "../state/preferences.svelte";
import type { Time } from "../state/url";
import { get } from "./client";
import type { Condition } from "./conditions";
import { getPage } from "./page";
import type { ResponseOf, Schema } from "./types";

export type Finding = Schema["Finding"];
export type Diagnosis = Schema["Diagnosis"];
export type Change = Schema["ServiceChange"];

/** The node remembers a dead service for this long. */
const REMEMBERED_SECONDS = 86_400;
const MISSING_MAX = 100;
/** A service without requests for this long has no health. */
const JUDGED_SECONDS = 1_800;

/** The parameter that has the node write the times in sentences as the UI shows them. */
export const zoneParameter = (): Record<string, string> =>
  preferences.zone === "local" ? { timezone: Intl.DateTimeFormat().resolvedOptions().timeZone } : {};

/** Diagnoses the end of a time range, for all services or for one. The result may lack the healthy ones. */
export function diagnose(time: Time, signal: AbortSignal, service?: string): Promise<Diagnosis> {
  const parameters = new URLSearchParams({ stored: "true", ...zoneParameter() });
  if ("to" in time) parameters.set("time", `${Math.ceil(time.to)}`);
  if (service) parameters.set("service", service);
  return get(`/v1/diagnosis?${parameters}`, signal);
}

/** The condition of a service that a diagnosis does not list, given the time of its last request. */
export const unlisted = ({ time }: Diagnosis, lastRequest: number): Condition =>
  lastRequest + JUDGED_SECONDS >= time ? "healthy" : "no_data";

/** The earlier calls to the services in these conditions, which may have none now. */
export async function formerCalls(
  { time, services }: Diagnosis,
  conditions: Condition[],
  filter: string,
  signal: AbortSignal,
): Promise<Schema["MapCall"][]> {
  const names = services.filter(({ state }) => conditions.includes(state)).slice(0, MISSING_MAX);
  if (!names.length) return [];
  const servers = `server=${names.map(({ service }) => literal(service)).join(",")}`;
  // The node reads whole hours and closed minutes only once.
  const range = {
    from: Math.floor((time - REMEMBERED_SECONDS) / 3_600) * 3_600,
    to: Math.floor(time / 60) * 60 - 60,
  };
  const more = { group: "service", limit_scan: true };
  return (await getPage<ResponseOf<"map">>("/v1/map", range, `${servers} ${filter}`, signal, more)).calls;
}

/** The services' health, and the calls to those that are down. Never fails: a map is useful without. */
export async function healthForMap(time: Time, filter: string, signal: AbortSignal) {
  try {
    const diagnosis = await diagnose(time, signal);
    const dead = await formerCalls(diagnosis, ["down"], filter, signal);
    return { services: diagnosis.services, dead, notes: diagnosis.notes };
  } catch (error) {
    const reason = error instanceof Error ? error.message : `${error}`;
    return { services: undefined, dead: [], notes: [`the health of services is unknown: ${reason}`] };
  }
}

let latest: { key: string; changes: Promise<Schema["ServiceChanges"]> } | undefined;

/**
 * The changes of a service. They cost as much as the rest of its page, so its charts share one request per
 * minute, and one for each of the user's `refreshes`.
 */
export function changes(service: string, time: Time, now: number, refreshes = 0) {
  const key = JSON.stringify([service, time, Math.floor(now / 60), refreshes]);
  if (latest?.key !== key) {
    const { from, to } = "last" in time ? { from: now - time.last, to: now } : time;
    const parameters = new URLSearchParams({
      service,
      from: `${Math.max(Math.floor(from), 0)}`,
      to: `${Math.ceil(to)}`,
    });
    const request = { key, changes: get<Schema["ServiceChanges"]>(`/v1/changes?${parameters}`) };
    request.changes.catch(() => (request.key = ""));
    latest = request;
  }
  return latest.changes;
}

/** Calls the endpoints that take a page's time range and filter. */

import type { Time } from "../state/url";
import { get, post } from "./client";
import type { BodyOf, ExploreName, ResponseOf, Schema } from "./types";

/** A filter carries over between pages, so the node ignores the terms that do not apply. */
export const pageRequest = (time: Time, filter: string) => ({ ...wholeSeconds(time), filter, lenient: true });

/** Calls an endpoint under /v1/explore/. */
export const explore = <Name extends ExploreName>(
  name: Name,
  body: Partial<BodyOf<`explore_${Name}`>>,
  signal?: AbortSignal,
) => post<ResponseOf<`explore_${Name}`>>(`/v1/explore/${name.replace("_", "-")}`, body, signal);

export const termsOf = async (filter: string, scope: Schema["FilterScope"], signal: AbortSignal) =>
  filter ? (await explore("terms", { filter, scope }, signal)).terms : [];

export function getPage<T>(
  path: string,
  time: Time,
  filter: string,
  signal: AbortSignal,
  more: Record<string, string | boolean> = {},
): Promise<T> {
  const all = { ...more, ...pageRequest(time, filter) };
  return get(
    `${path}?${new URLSearchParams(Object.entries(all).map(([name, value]) => [name, `${value}`]))}`,
    signal,
  );
}

/** A range has at least one second. */
function wholeSeconds(time: Time): Time {
  if ("last" in time) return time;
  const from = Math.max(Math.floor(time.from), 0);
  return { from, to: Math.max(Math.ceil(time.to), from + 1) };
}

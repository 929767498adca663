/** Calls the endpoints that take a page's time range and filter. */

import type { Time } from "../state/url";
import { get } from "./client";

/** A filter carries over between pages, so the node ignores the terms that do not apply. */
export function getPage<T>(
  path: string,
  time: Time,
  filter: string,
  signal: AbortSignal,
  more: Record<string, string | boolean> = {},
): Promise<T> {
  const all = { ...more, ...wholeSeconds(time), filter, lenient: true };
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

/** Loads the data of charts, for the page's time range and for the period that it is compared with. */

import { createResource, type Resource } from "../api/resource.svelte";
import { seconds } from "../state/buckets";
import { clock } from "../state/clock.svelte";
import { parseDuration, type Time } from "../state/url";
import { view } from "../state/view.svelte";

export interface Source<T> {
  current: Resource<T>;
  earlier: Resource<{ data: T; offset: number } | undefined>;
}

/** The values of the URL parameter `compare`, which applies to all charts of a page. */
export const COMPARISONS = { previous: "the previous period", "1d": "a day earlier", "7d": "a week earlier" };

/** Call during component initialization. Like `createResource`, it tracks what `load` reads. */
export function createSource<T>(
  load: (time: Time, signal: AbortSignal) => Promise<T>,
  options = { live: true },
): Source<T> {
  const compare = $derived(view.get("compare"));
  const current = createResource((signal) => load(view.time, signal), options);
  const earlier = createResource(async (signal) => {
    const offset = compare === "previous" ? seconds(view.time) : parseDuration(compare);
    if (!offset) return undefined;
    const { from, to } = clock.range(view.time);
    return { data: await load({ from: from - offset, to: to - offset }, signal), offset };
  }, options);
  return { current, earlier };
}

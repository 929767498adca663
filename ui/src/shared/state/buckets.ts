/** The length of a time range, and the buckets of charts whose queries the browser writes. */

import type { Time } from "./url";

const WIDTHS = [1, 2, 5, 10, 15, 30, 60, 120, 300, 600, 900, 1_800, 3_600, 7_200, 21_600, 43_200, 86_400];

export const seconds = (time: Time) => ("last" in time ? time.last : time.to - time.from);

/** Bucket width in seconds for a chart with at most `points` points. */
export function bucketSeconds(time: Time, points: number): number {
  const least = seconds(time) / points;
  return WIDTHS.find((width) => width >= least) ?? 86_400;
}

/** The buckets of a histogram, as series. */

import type { TimeSeries } from "./queries";

const boundOf = ({ labels, name }: TimeSeries) => Number((labels.le ?? name).replace("Inf", "Infinity"));

export const inBucketOrder = (series: TimeSeries[]) =>
  series.toSorted((a, b) => boundOf(a) - boundOf(b) || 0);

/** Prometheus' buckets include all those below them. These have only their own counts, the lowest first. */
export function withOwnCounts(series: TimeSeries[]): TimeSeries[] {
  if (series.some(({ labels }) => labels.le === undefined)) return inBucketOrder(series);
  const histograms = Map.groupBy(series, ({ labels }) => JSON.stringify({ ...labels, le: undefined }));
  return [...histograms.values()].flatMap((buckets) =>
    inBucketOrder(buckets).map((bucket, index, sorted) => {
      const lower = sorted[index - 1];
      const below = new Map(lower?.times.map((time, at) => [time, lower.values[at]]));
      const values = bucket.times.map((time, at) => {
        const value = bucket.values[at] ?? null;
        return value && Math.max(value - (below.get(time) ?? 0), 0);
      });
      return { ...bucket, values };
    }),
  );
}

//! Converts native and exponential histograms to the text in `samples`, and accumulates their deltas.

use std::collections::HashMap;

use metaflow_intake_formats::{Bucket, Histogram};
use metaflow_schema::native_histogram::NativeHistogram;

use crate::{Conversion, lock, series::ACTIVE_SECONDS};

/// A larger histogram is stored at a lower resolution. Its text then has at most 40 KB.
const BUCKETS_MAX: usize = 1_024;
/// The same for a sum of deltas: OpenTelemetry's default of 160 buckets for each sign.
const TOTAL_BUCKETS_MAX: usize = 320;
/// Series whose deltas are summed, in at most 55 MB.
const TOTALS_MAX: usize = 10_000;

/// The sums of delta histograms, by series. They are lost on restart, which is a counter reset.
#[derive(Debug, Default)]
pub(crate) struct DeltaTotals {
    totals: HashMap<u64, Total>,
    expired_at: u32,
}

#[derive(Debug)]
struct Total {
    sum: NativeHistogram,
    /// The time and count of the last delta.
    last: (i64, f64),
    seen_at: u32,
}

/// The text to store for a histogram, or for the sum of all deltas of the series `delta_of`.
pub(crate) fn text(
    conversion: &Conversion<'_>,
    histogram: &Histogram,
    delta_of: Option<u64>,
) -> Result<String, &'static str> {
    let Histogram { time_ms, count, sum, schema, zero_threshold, zero_count, is_gauge, .. } = *histogram;
    let [positive, negative] = [&histogram.positive, &histogram.negative]
        .map(|buckets| buckets.iter().map(|&Bucket { index, count }| (index, count)).collect());
    let custom_bounds = histogram.custom_bounds.clone();
    let mut stored = NativeHistogram {
        schema,
        count,
        sum,
        zero_threshold,
        zero_count,
        positive,
        negative,
        custom_bounds,
        is_gauge,
    };
    if !(0.0..f64::INFINITY).contains(&zero_threshold) || !stored.custom_bounds.is_sorted_by(|a, b| a < b) {
        return Err("has an invalid zero threshold or unsorted bounds");
    }
    if !stored.shrink_to(BUCKETS_MAX) {
        return Err("has too many buckets");
    }
    let Some(series_id) = delta_of else { return Ok(stored.to_string()) };
    lock(&conversion.intake.histograms).accumulate(series_id, time_ms, stored, conversion.now_seconds())
}

impl DeltaTotals {
    /// Repeating the last delta returns the same sum, so a retry is harmless.
    fn accumulate(
        &mut self,
        series_id: u64,
        time_ms: i64,
        delta: NativeHistogram,
        now: u32,
    ) -> Result<String, &'static str> {
        if now.abs_diff(self.expired_at) >= 60 {
            self.expired_at = now;
            self.totals.retain(|_, total| now.abs_diff(total.seen_at) < ACTIVE_SECONDS);
        }
        let last = (time_ms, delta.count);
        let mut sum = match self.totals.get(&series_id) {
            Some(total) if total.last == last => return Ok(total.sum.to_string()),
            Some(total) if total.last.0 >= time_ms => {
                return Err("is a delta that is not after the previous one");
            }
            Some(total) => total.sum.plus(&delta, 1.0).unwrap_or(delta),
            None if self.totals.len() >= TOTALS_MAX => return Err("exceeds the limit on delta histograms"),
            None => delta,
        };
        if !sum.shrink_to(TOTAL_BUCKETS_MAX) {
            return Err("has too many buckets");
        }
        [&mut sum.positive, &mut sum.negative].into_iter().for_each(Vec::shrink_to_fit);
        let text = sum.to_string();
        self.totals.insert(series_id, Total { sum, last, seen_at: now });
        Ok(text)
    }
}

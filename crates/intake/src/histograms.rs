//! Converts native and exponential histograms to their stored form.

use metaflow_intake_formats::{Bucket, Histogram};
use metaflow_schema::native_histogram::NativeHistogram;

/// A larger histogram is stored at a lower resolution. Its text then has at most 40 KB.
const BUCKETS_MAX: usize = 1_024;

pub(crate) fn convert(histogram: &Histogram) -> Result<NativeHistogram, &'static str> {
    let Histogram { count, sum, schema, zero_threshold, zero_count, is_gauge, .. } = *histogram;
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
    Ok(stored)
}

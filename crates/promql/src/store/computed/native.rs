//! Presents the stored histograms of latencies as native ones.
//!
//! The stored bounds match no schema. So each latency gets a bucket of the finest one, which keeps
//! percentiles equal to those in SQL. That takes no more buckets than a coarser schema.

use std::{collections::BTreeMap, sync::Arc};

use metaflow_query::language::{Error, unexpected_row};
use metaflow_schema::native_histogram::{NativeHistogram, SCHEMA_MAX};

use crate::{Series, source::histogram_bytes};

/// Limit on the histograms of one series.
const BYTES_MAX: usize = 64 << 20;

/// Replaces each sample, which is a sum of latencies in seconds, by their histogram. `ends` has the number of
/// `distributions` that each sample includes.
pub(super) fn set_histograms(
    series: &mut Series,
    distributions: &[String],
    ends: &[usize],
) -> Result<(), Error> {
    let (mut counts, mut added, mut bytes) = (BTreeMap::new(), 0, 0);
    let mut histogram = Arc::new(NativeHistogram { schema: SCHEMA_MAX, ..NativeHistogram::default() });
    for (at, &end) in ends.iter().enumerate() {
        if added < end {
            distributions[added..end].iter().try_for_each(|text| add(&mut counts, text))?;
            added = end;
            histogram = Arc::new(NativeHistogram {
                schema: SCHEMA_MAX,
                count: counts.values().sum(),
                sum: series.values[at],
                positive: counts.iter().map(|(index, count)| (*index, *count)).collect(),
                ..NativeHistogram::default()
            });
        }
        series.set_histogram(at, Arc::clone(&histogram));
        bytes += histogram_bytes(&series.histograms[at..]);
        if bytes > BYTES_MAX {
            return Err(Error::TooLarge("a series has more than 64 MiB of native histograms".to_owned()));
        }
    }
    Ok(())
}

/// Adds an [`Aggregate::Distribution`](metaflow_query::selection::Aggregate::Distribution) of microseconds
/// to the counts by bucket.
fn add(counts: &mut BTreeMap<i32, f64>, distribution: &str) -> Result<(), Error> {
    let numbers: Result<Vec<u64>, _> = distribution.split_ascii_whitespace().map(str::parse).collect();
    let numbers = numbers.ok().filter(|all| all.len() % 2 == 0).ok_or_else(unexpected_row)?;
    let (latencies, amounts) = numbers.split_at(numbers.len() / 2);
    for (micros, amount) in latencies.iter().zip(amounts).filter(|(_, amount)| **amount > 0) {
        let seconds = (*micros).max(1) as f64 / 1e6;
        let index = (seconds.log2() * f64::from(1 << SCHEMA_MAX)).ceil() as i32;
        *counts.entry(index).or_default() += *amount as f64;
    }
    Ok(())
}

//! Adds up the sums of one series' deltas that several processes, nodes or runs of a node have kept.

use std::sync::Arc;

use metaflow_query::language::Error;
use metaflow_schema::native_histogram::NativeHistogram;

use crate::Series;

const BYTES_MAX: usize = 64 << 20;

#[derive(Default)]
pub(super) struct Sum {
    /// The first samples together, which count from the start because they are no increase.
    base: Amount,
    /// With their Unix milliseconds.
    deltas: Vec<(i64, Amount)>,
    bytes: usize,
}

/// A float, unless there is a histogram.
#[derive(Clone, Default)]
struct Amount(f64, Option<Arc<NativeHistogram>>);

impl Sum {
    /// If `is_counter`, a decrease means that the series has started again.
    pub(super) fn add(&mut self, series: &Series, is_counter: bool) -> Result<(), Error> {
        charge(&mut self.bytes, series.bytes())?;
        let mut previous = None;
        for (at, value) in series.values.iter().enumerate() {
            let current = match series.histogram(at) {
                Some(histogram) => Amount(histogram.count, Some(Arc::clone(histogram))),
                None if value.is_nan() => continue,
                None => Amount(*value, None),
            };
            let delta = match previous.replace(current.clone()) {
                Some(Amount(before, _)) if current.0 < before && (is_counter || current.1.is_some()) => {
                    current
                }
                Some(before) => current.plus(&before, -1.0),
                None => {
                    self.base = self.base.plus(&current, 1.0);
                    Amount::default()
                }
            };
            self.deltas.push((series.times_ms[at], delta));
        }
        Ok(())
    }

    pub(super) fn finish(self) -> Result<Series, Error> {
        let Self { base: mut total, mut deltas, mut bytes } = self;
        deltas.sort_by_key(|(time_ms, _)| *time_ms);
        let mut series = Series { is_delta: true, ..Series::default() };
        for same_time in deltas.chunk_by(|left, right| left.0 == right.0) {
            total = same_time.iter().fold(total, |total, (_, delta)| total.plus(delta, 1.0));
            series.push(same_time[0].0, total.0);
            if let Some(histogram) = &total.1 {
                charge(&mut bytes, 16 * histogram.size())?;
                series.set_histogram(series.values.len() - 1, Arc::clone(histogram));
            }
        }
        Ok(series)
    }
}

impl Amount {
    fn plus(&self, other: &Self, factor: f64) -> Self {
        let histogram = match (&self.1, &other.1) {
            (Some(own), Some(other)) => own.plus(other, factor).map(Arc::new),
            (own, other) => own.clone().or_else(|| other.clone()),
        };
        Self(self.0 + factor * other.0, histogram)
    }
}

fn charge(bytes: &mut usize, more: usize) -> Result<(), Error> {
    *bytes += more;
    if *bytes > BYTES_MAX {
        return Err(Error::TooLarge(format!("the deltas of one series exceed {} MiB", BYTES_MAX >> 20)));
    }
    Ok(())
}

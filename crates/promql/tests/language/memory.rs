//! A source of series in memory.

use std::{
    cell::Cell,
    collections::{BTreeMap, BTreeSet},
};

use metaflow_promql::{Fetch, Needed, Series, Source};
use metaflow_query::language::{Error, Labels, NAME};
use metaflow_schema::native_histogram::NativeHistogram;

#[derive(Debug, Clone)]
pub(crate) enum Point {
    Float(f64),
    Histogram(NativeHistogram),
}

#[derive(Default)]
pub(crate) struct Memory {
    pub(crate) series: BTreeMap<Labels, BTreeMap<i64, Point>>,
    /// Series that Prometheus would derive from classic histograms, or that have counter reset hints.
    pub(crate) unsupported: BTreeSet<Labels>,
    /// Whether a query has selected one of them.
    pub(crate) has_read_unsupported: Cell<bool>,
    pub(crate) has_read_histogram: Cell<bool>,
    pub(crate) is_canceled: bool,
}

impl Source for Memory {
    fn select(
        &self,
        fetch: &Fetch<'_>,
        each: &mut dyn FnMut(Series) -> Result<(), Error>,
    ) -> Result<(), Error> {
        let is_selected =
            |labels: &Labels| fetch.matchers.iter().all(|matcher| matcher.accepts(labels.get(&matcher.name)));
        if self.unsupported.iter().any(is_selected) {
            self.has_read_unsupported.set(true);
        }
        for (labels, samples) in self.series.iter().filter(|(labels, _)| is_selected(labels)) {
            let is_needed =
                |name: &str| fetch.needed == Needed::All || name == NAME || fetch.named_labels.contains(name);
            let mut series = Series { labels: labels.filtered(is_needed), ..Series::default() };
            for (time_ms, value) in samples.range(fetch.start_ms + 1..=fetch.end_ms) {
                match value {
                    Point::Float(value) => series.push(*time_ms, *value),
                    Point::Histogram(histogram) => {
                        self.has_read_histogram.set(true);
                        series.push(*time_ms, f64::NAN);
                        series.set_histogram(series.values.len() - 1, histogram.clone().into());
                    }
                }
            }
            each(series)?;
        }
        Ok(())
    }

    fn check_canceled(&self) -> Result<(), Error> {
        if self.is_canceled { Err(Error::Interrupted) } else { Ok(()) }
    }
}

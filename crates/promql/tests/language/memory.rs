//! A source of series in memory.

use std::{
    cell::Cell,
    collections::{BTreeMap, BTreeSet},
};

use metaflow_promql::{Error, Fetch, Labels, Series, Source};

#[derive(Default)]
pub(crate) struct Memory {
    /// `None` is a native histogram.
    pub(crate) series: BTreeMap<Labels, BTreeMap<i64, Option<f64>>>,
    /// Series that Prometheus would derive as native histograms from classic ones.
    pub(crate) converted: BTreeSet<Labels>,
    /// Whether a query has selected a native histogram.
    pub(crate) has_read_histogram: Cell<bool>,
    pub(crate) is_canceled: bool,
}

impl Source for Memory {
    fn select(
        &self,
        fetch: &Fetch<'_>,
        each: &mut dyn FnMut(Series) -> Result<(), Error>,
    ) -> Result<(), Error> {
        let is_selected = |labels: &Labels| fetch.matchers.iter().all(|matcher| matcher.matches(labels));
        if self.converted.iter().any(is_selected) {
            self.has_read_histogram.set(true);
        }
        for (labels, samples) in self.series.iter().filter(|(labels, _)| is_selected(labels)) {
            let mut series = Series { labels: labels.clone(), ..Series::default() };
            for (time_ms, value) in samples.range(fetch.start_ms + 1..=fetch.end_ms) {
                match value {
                    Some(value) => series.push(*time_ms, *value),
                    None => self.has_read_histogram.set(true),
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

//! The samples that a group has recorded recently, until the store can be expected to return them.

use std::{
    collections::{BTreeMap, HashMap},
    ops::Bound,
};

use metaflow_query::language::{Each, Error, Labels, NAME};

use super::{is_tag, matching, metric};
use crate::{Fetch, Needed, STALE_BITS, Series, Source};

/// Several times as long as an insert may be held back.
const RETENTION_MS: i64 = 30_000;

#[derive(Default)]
pub struct Recorded {
    by_metric: BTreeMap<String, HashMap<Labels, Series>>,
}

impl Recorded {
    /// Adds a series of one sample. Returns `false` if it already has another value at that time.
    pub fn add(&mut self, new: &Series) -> bool {
        let of_metric = self.by_metric.entry(new.labels.get(NAME).to_owned()).or_default();
        let series = of_metric.entry(new.labels.clone()).or_insert_with(|| new.clone());
        // A series may move from one rule to another, and the clock may be set back.
        let time_ms = new.times_ms[0];
        series.retain(|at, value| at < time_ms || (at == time_ms && value.to_bits() != STALE_BITS));
        series.append(new);
        series.values.last().is_some_and(|last| last.to_bits() == new.values[0].to_bits())
    }

    /// Marks a series as stale, unless it has a value at that time.
    pub fn end(&mut self, labels: Labels, time_ms: i64) {
        let values = vec![f64::from_bits(STALE_BITS)];
        self.add(&Series { labels, times_ms: vec![time_ms], values, ..Series::default() });
    }

    /// The samples after a time.
    pub fn since(&self, after_ms: i64) -> Vec<Series> {
        let mut all = Vec::from_iter(self.by_metric.values().flat_map(HashMap::values).cloned());
        all.retain_mut(|series| retain_after(series, after_ms));
        all
    }

    /// Forgets what an evaluation at this time finds in the store.
    pub fn expire(&mut self, time_ms: i64) {
        self.by_metric.retain(|_, all| {
            all.retain(|_, series| retain_after(series, time_ms - RETENTION_MS));
            !all.is_empty()
        });
    }

    pub(super) fn has_metric(&self, name: &str) -> bool {
        self.by_metric.contains_key(name)
    }

    /// The series of the metrics that a fetch can match.
    pub(super) fn candidates(&self, fetch: &Fetch<'_>) -> Vec<&Series> {
        let name = metric(fetch).map_or(Bound::Unbounded, Bound::Included);
        self.by_metric.range::<str, _>((name, name)).flat_map(|(_, all)| all.values()).collect()
    }

    /// Passes on the series that are `stored`, together with what has been recorded since.
    pub(super) fn overlay(
        &self,
        source: &dyn Source,
        fetch: &Fetch<'_>,
        stored: impl Fn(&Fetch<'_>, Each<'_, Series>) -> Result<(), Error>,
        each: Each<'_, Series>,
    ) -> Result<(), Error> {
        let (on_tags, on_labels): (Vec<_>, Vec<_>) = fetch.matchers.iter().partition(|it| is_tag(&it.name));
        let recent = matching(self.candidates(fetch), on_labels.iter().copied(), source)?;
        let Some(example) = recent.first() else { return stored(fetch, each) };
        // The store adds the tags that the rule has not recorded as labels.
        let added = Vec::from_iter(
            fetch.named_labels.iter().filter(|it| is_tag(it) && example.labels.get(it).is_empty()),
        );
        let mut recent =
            HashMap::<_, _>::from_iter(recent.into_iter().map(|series| (&series.labels, series)));
        stored(&Fetch { needed: Needed::All, ..*fetch }, &mut |mut series| {
            let own = || series.labels.filtered(|name| added.iter().all(|tag| *tag != name));
            if let Some(newer) = recent.remove(&series.labels).or_else(|| recent.remove(&own())) {
                series.append(newer);
            }
            each(series)
        })?;
        // So a new series must wait for them.
        let new = recent.into_values().filter(|it| added.iter().all(|tag| !it.labels.get(tag).is_empty()));
        matching(new, on_tags.iter().copied(), source)?
            .into_iter()
            .try_for_each(|series| each(series.clone()))
    }
}

/// Returns whether any sample is left.
fn retain_after(series: &mut Series, after_ms: i64) -> bool {
    series.retain(|time_ms, _| time_ms > after_ms);
    !series.values.is_empty()
}

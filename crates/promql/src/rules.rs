//! Evaluates the queries of a rule group, which all have the same time.
//!
//! A statement costs ClickHouse as much as thousands of series do, so the group's small metrics are read
//! together (`prefetch`). Rules also see what the group has just `recorded`, before it reaches the store.

mod prefetch;
mod recorded;

use std::{borrow::Cow, collections::BTreeSet};

use metaflow_query::language::{Backend, Each, Error, Matcher, NAME, SearchGuard};

use crate::source::TENANT;
use crate::store::{Store, computed, ingested};
use crate::{Evaluation, Fetch, Query, Series, Source, Steps, Value, api::QUERY_BYTES_MAX};
pub use prefetch::Prefetch;
pub use recorded::Recorded;

/// What the rules of a group share.
#[derive(Default)]
pub struct GroupData {
    pub prefetch: Prefetch,
    pub recorded: Recorded,
}

struct GroupSource<'a> {
    store: Store<'a>,
    data: &'a GroupData,
}

impl GroupData {
    pub fn evaluate(
        &self,
        text: &str,
        time_ms: i64,
        backend: &dyn Backend,
        now_ms: i64,
    ) -> Result<Evaluation, Error> {
        let source = GroupSource { store: Store { backend, now_ms, tenants: &[] }, data: self };
        Query::parse(text, Steps::instant(time_ms))?.evaluate(&source, QUERY_BYTES_MAX)
    }

    /// The metrics of a query that have had no series within the retention.
    pub fn unknown_metrics(&self, text: &str) -> BTreeSet<String> {
        let names = self.prefetch.unknown_metrics(text);
        names.filter(|name| !self.recorded.has_metric(name) && !computed::has_metric(name)).cloned().collect()
    }
}

impl Source for GroupSource<'_> {
    fn select(&self, fetch: &Fetch<'_>, each: Each<'_, Series>) -> Result<(), Error> {
        let stored = |fetch: &Fetch<'_>, each: Each<'_, Series>| match self.data.prefetch.get(fetch) {
            Some(all) => {
                matching(all, fetch.matchers.iter(), self)?.into_iter().try_for_each(|it| each(it.clone()))
            }
            None => ingested::select(self.store, fetch, each),
        };
        let matchers = self.store.stored_matchers(fetch.matchers);
        let of_stored = Fetch { matchers: &matchers, ..*fetch };
        let recorded = Vec::from_iter(self.data.recorded.candidates(fetch).into_iter().map(|it| &it.labels));
        let namesakes = ingested::Namesakes::with_recorded(self.store, &of_stored, &recorded)?;
        // A recorded series finds its stored samples by all its labels, so its tenant is hidden after that.
        let mut named_labels = Cow::Borrowed(fetch.named_labels);
        if namesakes.is_some() {
            named_labels.to_mut().insert(TENANT.to_owned());
        }
        let of_stored = Fetch { named_labels: &named_labels, ..of_stored };
        self.data.recorded.overlay(self, &of_stored, stored, &mut |mut series: Series| {
            namesakes.iter().for_each(|it| it.hide_tenant(&mut series));
            each(series)
        })?;
        computed::select(self.store, fetch, each)
    }

    fn check_canceled(&self) -> Result<(), Error> {
        self.store.check_canceled()
    }
}

/// The result of an instant query, as series of one sample.
pub fn into_series(value: Value, time_ms: i64) -> Vec<Series> {
    let single = |(labels, value)| Series {
        labels,
        times_ms: vec![time_ms],
        values: vec![value],
        ..Series::default()
    };
    match value {
        Value::Scalar(value) => vec![single((Default::default(), value))],
        Value::Vector(samples) => samples.into_iter().map(single).collect(),
        Value::MixedVector(series) => series,
        Value::Matrix(_) | Value::Text(_) => vec![],
    }
}

/// The only metric that a fetch can match.
fn metric<'a>(fetch: &Fetch<'a>) -> Option<&'a str> {
    fetch.matchers.iter().filter(|matcher| matcher.name == NAME).find_map(Matcher::value)
}

fn is_tag(label: &str) -> bool {
    ingested::tag(label).is_some()
}

fn matching<'a, 'm>(
    all: impl IntoIterator<Item = &'a Series>,
    matchers: impl DoubleEndedIterator<Item = &'m Matcher> + Clone,
    source: &dyn Source,
) -> Result<Vec<&'a Series>, Error> {
    SearchGuard::run(
        || source.check_canceled(),
        |guard| {
            // The metric name comes first, and rarely excludes anything here.
            let matches = |series: &&Series| {
                matchers.clone().rev().all(|it| it.matches(series.labels.get(&it.name), guard))
            };
            all.into_iter().filter(matches).collect()
        },
    )
}

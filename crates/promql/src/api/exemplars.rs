//! The `query_exemplars` endpoint: the exemplars of all series that a query selects.

use std::{cell::RefCell, collections::BTreeMap};

use metaflow_query::language::{Each, Error, Labels, Parameters};
use serde::Serialize;

use super::{
    Reply, SEARCH_AGE_MS, SEARCH_BYTES_MAX,
    json::{Number, Time},
};
use crate::{
    Fetch, Query, Series, Source, Steps,
    store::{Exemplar, Search, Store, Wanted},
};

/// A source without series, which looks up the exemplars of every selector that the evaluator reads.
struct Collector<'a> {
    store: Store<'a>,
    start_ms: i64,
    end_ms: i64,
    found: RefCell<Found>,
}

#[derive(Default)]
struct Found {
    /// Values by series, time and labels, which merges the results of overlapping selectors.
    values: BTreeMap<Labels, BTreeMap<(i64, Labels), f64>>,
    bytes: usize,
}

#[derive(Serialize)]
#[serde(rename_all = "camelCase")]
struct Group {
    series_labels: Labels,
    exemplars: Vec<Entry>,
}

#[derive(Serialize)]
struct Entry {
    labels: Labels,
    value: Number,
    timestamp: Time,
}

pub(super) fn query(store: Store<'_>, parameters: &Parameters) -> Result<Reply, Error> {
    let end_ms = parameters.time("end")?.unwrap_or(store.now_ms);
    let start_ms = parameters.time("start")?.unwrap_or_else(|| end_ms.min(store.now_ms) - SEARCH_AGE_MS);
    if end_ms < start_ms {
        return Err(Error::Invalid("end must not be before start".to_owned()));
    }
    let collector = Collector { store, start_ms, end_ms, found: RefCell::default() };
    Query::parse(parameters.required("query")?, Steps::instant(end_ms))?
        .evaluate(&collector, SEARCH_BYTES_MAX)?;
    let entry = |((ms, labels), value)| Entry { labels, value: Number(value), timestamp: Time(ms) };
    let groups = collector.found.into_inner().values.into_iter().map(|(series_labels, values)| Group {
        series_labels,
        exemplars: values.into_iter().map(entry).collect(),
    });
    Reply::new(&groups.collect::<Vec<_>>())
}

impl Source for Collector<'_> {
    fn select(&self, fetch: &Fetch<'_>, _: Each<'_, Series>) -> Result<(), Error> {
        let Fetch { matchers, named_labels, .. } = *fetch;
        let Self { start_ms, end_ms, .. } = *self;
        let search = Search { matchers, start_ms, end_ms, named_labels, wanted: Wanted::Series };
        let found = &mut *self.found.borrow_mut();
        self.store.exemplars(&search, &mut |exemplar| {
            let Exemplar { series, labels, time_ms, value } = exemplar;
            if (start_ms..=end_ms).contains(&time_ms) {
                found.bytes += size_of::<Exemplar>() + labels.bytes();
                found.bytes += if found.values.contains_key(&series) { 0 } else { series.bytes() };
                found.values.entry(series).or_default().insert((time_ms, labels), value);
            }
            if found.bytes > SEARCH_BYTES_MAX {
                return Err(Error::TooLarge(format!("the result exceeds {} MiB", SEARCH_BYTES_MAX >> 20)));
            }
            Ok(())
        })
    }

    fn check_canceled(&self) -> Result<(), Error> {
        self.store.check_canceled()
    }
}

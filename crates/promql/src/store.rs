//! MetaFlow's tables as a [`Source`]: lowers selectors to [`Selection`]s and turns the rows into series.
//!
//! Series are either `ingested` from third parties or `computed` from the agents' metric tables. Filters that
//! are pushed down only narrow the candidates; the matchers always have the last word.

pub(crate) mod computed;
mod exemplars;
mod families;
pub(crate) mod ingested;

use std::borrow::Cow;
use std::collections::{BTreeMap, BTreeSet};

use metaflow_query::language::TAG_PREFIX;
use metaflow_query::language::{Backend, Block, Each, Error, Labels, Matcher, NAME, Read, tags};
use metaflow_query::{ROWS_MAX, Selection, selection::TimeRange};
use serde::Serialize;
use serde_json::Value;

use crate::{Fetch, Series, Source};

pub(crate) use exemplars::Exemplar;

/// The labels of computed series that have the display names of services.
const SERVICE_LABELS: [&str; 3] = ["service", "client", "server"];

/// Both kinds of series.
#[derive(Clone, Copy)]
pub(crate) struct Store<'a> {
    pub(crate) backend: &'a dyn Backend,
    pub(crate) now_ms: i64,
    /// The tenants whose series it has, in addition to those without one. Empty means all.
    pub(crate) tenants: &'a [String],
}

/// A request for labels rather than samples.
#[derive(Clone, Copy)]
pub(crate) struct Search<'a> {
    pub(crate) matchers: &'a [Matcher],
    pub(crate) start_ms: i64,
    pub(crate) end_ms: i64,
    /// See [`Fetch::named_labels`]. Includes the labels of `matchers` and `wanted`.
    pub(crate) named_labels: &'a BTreeSet<String>,
    pub(crate) wanted: Wanted<'a>,
}

/// What a search must return. Series that agree in it may be merged, and other labels may be missing.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(crate) enum Wanted<'a> {
    Series,
    /// The label names, with arbitrary values.
    Names,
    /// The values of one label.
    Values(&'a str),
}

/// The description of a metric.
#[derive(Debug, PartialEq, Eq, PartialOrd, Ord, Serialize)]
pub(crate) struct Metadata {
    r#type: String,
    help: String,
    unit: String,
}

impl Source for Store<'_> {
    fn select(&self, fetch: &Fetch<'_>, each: Each<'_, Series>) -> Result<(), Error> {
        ingested::select(*self, &Fetch { matchers: &self.stored_matchers(fetch.matchers), ..*fetch }, each)?;
        computed::select(*self, fetch, each)
    }

    fn caveats(&self, fetch: &Fetch<'_>) -> Vec<String> {
        computed::caveats(*self, fetch)
    }

    fn check_canceled(&self) -> Result<(), Error> {
        self.backend.check_canceled()
    }
}

impl Store<'_> {
    pub(crate) fn search(self, search: &Search<'_>, each: Each<'_, Labels>) -> Result<(), Error> {
        let mut lists_tags = search.wanted == Wanted::Names;
        let matchers = self.stored_matchers(search.matchers);
        ingested::search(self, &Search { matchers: &matchers, ..*search }, &mut |labels| {
            if std::mem::take(&mut lists_tags) {
                // Query editors offer only the labels that are listed.
                let names = Vec::from_iter(tags::labels().map(|name| format!("{TAG_PREFIX}{name}")));
                each(names.iter().map(|name| (name.as_str(), "?")).collect())?;
            }
            each(labels)
        })?;
        computed::search(self, search, each)
    }

    /// The matchers as they apply to stored series. Rules record the display names of services, so a plain
    /// name must select the same there as in the series that they were computed from.
    pub(crate) fn stored_matchers(self, matchers: &[Matcher]) -> Cow<'_, [Matcher]> {
        let is_on_services = |matcher: &Matcher| SERVICE_LABELS.contains(&matcher.name());
        let metric = matchers.iter().filter(|matcher| matcher.name == NAME).find_map(Matcher::value);
        if !matchers.iter().any(is_on_services) || !metric.is_some_and(|it| self.backend.is_recorded(it)) {
            return matchers.into();
        }
        matchers.iter().map(|it| Matcher { is_on_resources: is_on_services(it), ..it.clone() }).collect()
    }

    /// The descriptions of all metric families, by name.
    pub(crate) fn metadata(self) -> Result<BTreeMap<String, BTreeSet<Metadata>>, Error> {
        let mut all = BTreeMap::<_, BTreeSet<_>>::new();
        for (name, metadata) in ingested::metadata(self)?.into_iter().chain(families::metadata()) {
            all.entry(name).or_default().insert(metadata);
        }
        Ok(all)
    }

    fn blocks(self, selection: Selection, each: Each<'_, Block>) -> Result<(), Error> {
        self.backend.blocks(Read::Selection(selection.into()), each)
    }

    /// Runs a selection, and fails rather than truncating its result.
    fn rows(self, selection: Selection, each: Each<'_, Vec<Value>>) -> Result<(), Error> {
        let mut count = 0;
        self.backend.rows(selection.limit(ROWS_MAX), &mut |row| {
            count += 1;
            check_rows(count)?;
            self.backend.check_canceled().and_then(|()| each(row))
        })
    }
}

/// Fails if a result with this many rows may be truncated.
fn check_rows(count: usize) -> Result<(), Error> {
    if count as u64 >= ROWS_MAX {
        return Err(Error::TooLarge(format!("a selector reads {ROWS_MAX} rows or more")));
    }
    Ok(())
}

/// The seconds that contain these times, as far as tables can store them.
fn seconds(start_ms: i64, end_ms: i64) -> TimeRange {
    let second = |ms: i64| (ms / 1_000).clamp(0, i64::from(u32::MAX) - 1).unsigned_abs();
    TimeRange::between(second(start_ms), second(end_ms))
}

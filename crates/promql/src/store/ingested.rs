//! Series from third parties, in the tables `series` and `samples`.
//!
//! `series` finds the series of a selector in pages, and `samples` reads each page in batches. So memory does
//! not grow with the number of series. For long ranges, `summaries` replace the samples of past days.

mod batch;
mod samples;
mod selector;
mod series;
mod summaries;

use metaflow_query::language::{Each, Error, text, unexpected_row};
use metaflow_query::{Selection, selection::field};
use serde_json::Value;

use super::{Metadata, Search, Store, Wanted, seconds};
use crate::{Fetch, Series};

pub(super) use series::{Found, find, search};

/// How far back metadata is searched.
const METADATA_AGE_MS: i64 = 86_400_000;

pub(super) fn select(store: Store<'_>, fetch: &Fetch<'_>, each: Each<'_, Series>) -> Result<(), Error> {
    let Fetch { matchers, start_ms, end_ms, named_labels, needed, .. } = *fetch;
    let search = Search { matchers, start_ms, end_ms, named_labels, wanted: Wanted::Series };
    let mut reader = None;
    find(store, &search, needed, &mut |page| match &mut reader {
        _ if page.is_empty() => Ok(()),
        // Planning takes a statement, which a selector without series does not need.
        None => {
            let plan = summaries::Plan::new(store, fetch)?;
            reader.insert(samples::Reader::new(store, start_ms + 1..end_ms + 1, plan)).read(page, each)
        }
        Some(reader) => reader.read(page, each),
    })
}

/// The descriptions that senders gave recently, by metric family.
pub(super) fn metadata(store: Store<'_>) -> Result<Vec<(String, Metadata)>, Error> {
    let selection = Selection::new("series")
        .range(seconds(store.now_ms - METADATA_AGE_MS, store.now_ms))
        .filter(field("metric_type").equals("").negated())
        .group_by(["metric", "metric_type", "metric_help", "metric_unit"].map(field));
    let mut all = vec![];
    store.rows(selection, &mut |row| {
        let [name, r#type, help, unit] = <[Value; 4]>::try_from(row).map_err(|_| unexpected_row())?.map(text);
        let has_parts = matches!(r#type.as_str(), "histogram" | "gaugehistogram" | "summary");
        let family = ["_bucket", "_count", "_sum"].into_iter().find_map(|suffix| name.strip_suffix(suffix));
        all.push((family.filter(|_| has_parts).unwrap_or(&name).to_owned(), Metadata { r#type, help, unit }));
        Ok(())
    })?;
    Ok(all)
}

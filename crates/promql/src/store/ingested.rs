//! Series from third parties, in the tables `series` and `samples`.
//!
//! A tag becomes a label only if the query names it and no candidate series of the metric has a label of that
//! name. Otherwise `container!=""` would select series whose exporter happens to run in a container.

use std::{
    collections::{BTreeMap, BTreeSet, HashSet},
    sync::Arc,
};

use metaflow_query::language::{Each, Error, Labels, Matcher, NAME, SearchGuard, tags, text, unexpected_row};
use metaflow_query::{
    Selection,
    selection::{Aggregate, Expr, field},
};
use metaflow_schema::{native_histogram::NativeHistogram, tables::telemetry::HISTOGRAM_MARKER_BITS};
use serde_json::Value;

use super::{Metadata, Search, Store, Wanted, seconds};
use crate::{Fetch, Series};

/// The label, and column, that separates series whose own labels do not identify their source.
const SENDER: &str = "sender";
/// Memory for the labels of a selector's candidates: about 150,000 typical series.
const CANDIDATE_BYTES_MAX: usize = 64 << 20;
/// Maximum samples per statement, which keeps its result below the querier's limit of 64 MiB.
const PAGE_SAMPLES: usize = 800_000;
/// Samples after which a statement for native histograms takes no more series. They have up to 3 KB each with
/// the usual 160 buckets.
const PAGE_HISTOGRAMS: usize = 10_000;
/// Maximum series and metrics per statement, whose IDs and names must fit into its text.
const BATCH_SERIES_MAX: usize = 4_000;
const BATCH_METRICS_MAX: usize = 100;
/// The scrape interval for which batches are sized. Denser series need more pages.
const INTERVAL_MS: i64 = 10_000;
/// How far back metadata is searched.
const METADATA_AGE_MS: i64 = 86_400_000;

/// A series that may match once its tags are known.
struct Candidate {
    labels: Labels,
    /// The labels that tags would provide.
    tags: Labels,
    id: u64,
}

pub(super) fn select(store: Store<'_>, fetch: &Fetch<'_>, each: Each<'_, Series>) -> Result<(), Error> {
    let Fetch { matchers, start_ms, end_ms, named_labels, .. } = *fetch;
    let mut found =
        find(store, &Search { matchers, start_ms, end_ms, named_labels, wanted: Wanted::Series })?;
    found.sort_by_cached_key(|(labels, id)| (labels.get(NAME).to_owned(), *id));
    found.dedup_by_key(|(_, id)| *id);
    let expected = usize::try_from((end_ms - start_ms) / INTERVAL_MS).unwrap_or(usize::MAX);
    let series_max = (PAGE_SAMPLES / expected.max(1)).clamp(1, BATCH_SERIES_MAX);
    let mut found = found.into_iter().peekable();
    while found.peek().is_some() {
        let (mut batch, mut metrics) = (BTreeMap::new(), BTreeSet::new());
        while batch.len() < series_max
            && metrics.len() < BATCH_METRICS_MAX
            && let Some((labels, id)) = found.next()
        {
            metrics.insert(labels.get(NAME).to_owned());
            batch.insert(id, labels);
        }
        while !batch.is_empty() {
            read_page(store, fetch, &metrics, &mut batch, each)?;
        }
    }
    Ok(())
}

/// Reads the first series of `batch` that fit into one statement, and removes them.
fn read_page(
    store: Store<'_>,
    fetch: &Fetch<'_>,
    metrics: &BTreeSet<String>,
    batch: &mut BTreeMap<u64, Labels>,
    each: Each<'_, Series>,
) -> Result<(), Error> {
    let selection = samples(fetch, metrics, batch.keys().copied())
        .order_by(field("series_id"))
        .order_by(field("end_time"))
        .limit(PAGE_SAMPLES as u64);
    let (mut current, mut series, mut count, before) = (0, Series::default(), 0, batch.len());
    let mut with_histograms = vec![];
    let mut finish = |id, series: Series| match batch.get(&id).filter(|_| !series.values.is_empty()) {
        Some(labels) if series.values.iter().any(|value| value.to_bits() == HISTOGRAM_MARKER_BITS) => {
            with_histograms.push((id, Series { labels: labels.clone(), ..series }));
            Ok(())
        }
        Some(labels) => each(Series { labels: labels.clone(), ..series }),
        None => Ok(()),
    };
    store.backend.samples(selection, &mut |(id, time_us, bits)| {
        count += 1;
        if id != current {
            finish(std::mem::replace(&mut current, id), std::mem::take(&mut series))?;
        }
        let time_ms = time_us / 1_000;
        // A resent sample has the time of its predecessor.
        if time_ms > *series.times_ms.last().unwrap_or(&fetch.start_ms) && time_ms <= fetch.end_ms {
            series.push(time_ms, f64::from_bits(bits));
        }
        Ok(())
    })?;
    if count < PAGE_SAMPLES {
        finish(current, series)?;
        batch.clear();
        return read_histograms(store, fetch, metrics, with_histograms, each);
    }
    // The last series may be incomplete, so the next page starts with it.
    *batch = batch.split_off(&current);
    if batch.len() == before {
        return Err(Error::TooLarge(format!("a series has {PAGE_SAMPLES} samples or more in the range")));
    }
    read_histograms(store, fetch, metrics, with_histograms, each)
}

/// Replaces the markers in these series by their native histograms, and passes the series on.
fn read_histograms(
    store: Store<'_>,
    fetch: &Fetch<'_>,
    metrics: &BTreeSet<String>,
    mut all: Vec<(u64, Series)>,
    each: Each<'_, Series>,
) -> Result<(), Error> {
    while !all.is_empty() {
        let (mut page, mut count) = (BTreeMap::new(), 0);
        while count < PAGE_HISTOGRAMS
            && let Some((id, series)) = all.pop()
        {
            count += series.values.len();
            page.insert(id, series);
        }
        let selection = samples(fetch, metrics, page.keys().copied()).select([field("native_histogram")]);
        store.rows(selection, &mut |row| {
            let [id, time_us, _, cell] = <[Value; 4]>::try_from(row).map_err(|_| unexpected_row())?;
            let (id, time_us) = id.as_u64().zip(time_us.as_i64()).ok_or_else(unexpected_row)?;
            let (series, text) = (page.get_mut(&id).ok_or_else(unexpected_row)?, text(cell));
            if let Ok(at) = series.times_ms.binary_search(&(time_us / 1_000))
                && !text.is_empty()
            {
                series.set_histogram(at, Arc::new(NativeHistogram::parse(&text).ok_or_else(unexpected_row)?));
            }
            Ok(())
        })?;
        page.into_values().try_for_each(&mut *each)?;
    }
    Ok(())
}

/// Selects the columns of a [`SampleRow`](metaflow_query::language::SampleRow) for these series.
fn samples(fetch: &Fetch<'_>, metrics: &BTreeSet<String>, ids: impl Iterator<Item = u64>) -> Selection {
    Selection::new("samples")
        .range(seconds(fetch.start_ms, fetch.end_ms))
        .filter(field("metric").is_in(metrics))
        .filter(field("series_id").is_in(ids))
        .select(["series_id", "end_time", "value_bits"].map(field))
}

/// The labels of the matching series, with their IDs if whole series are wanted.
pub(super) fn find(store: Store<'_>, search: &Search<'_>) -> Result<Vec<(Labels, u64)>, Error> {
    let candidates = candidates(store, search)?;
    let mut carried = HashSet::new();
    for Candidate { labels, .. } in &candidates {
        let names = labels.iter().map(|(name, _)| name).filter(|name| tags::of(name).is_some());
        carried.extend(names.map(|name| (labels.get(NAME).to_owned(), name.to_owned())));
    }
    let mut found = vec![];
    for Candidate { labels, tags, id } in candidates {
        store.backend.check_canceled()?;
        let is_free = |name: &str| !carried.contains(&(labels.get(NAME).to_owned(), name.to_owned()));
        let labels: Labels = tags.iter().filter(|(name, _)| is_free(name)).chain(labels.iter()).collect();
        if matches_all(store, search.matchers, &labels)? {
            found.push((labels, id));
        }
    }
    Ok(found)
}

fn matches_all<'m>(
    store: Store<'_>,
    matchers: impl IntoIterator<Item = &'m Matcher>,
    labels: &Labels,
) -> Result<bool, Error> {
    SearchGuard::run(
        || store.backend.check_canceled(),
        |guard| matchers.into_iter().all(|matcher| matcher.matches(labels.get(&matcher.name), guard)),
    )
}

fn candidates(store: Store<'_>, search: &Search<'_>) -> Result<Vec<Candidate>, Error> {
    let named = || search.named_labels.iter().map(String::as_str).filter(|name| *name != NAME);
    // The side is explicit, because the name of a custom tag may itself end in `_0` or `_1`.
    let tagged = named().filter_map(|name| Some((name, field(format!("{}_1", tags::of(name)?)))));
    let tagged: Vec<_> = tagged.chain([(SENDER, field(SENDER))]).collect();
    let own = named().filter(|_| search.wanted != Wanted::Series).chain([NAME]);
    let own: Vec<_> = own.map(|name| (name, column(name))).collect();
    tags::check_count(tagged.len().max(own.len()) - 1)?;
    let keys = own.iter().chain(&tagged).map(|(_, value)| value.clone());

    let mut selection = Selection::new("series").range(seconds(search.start_ms, search.end_ms));
    let is_own = |name: &str| name != SENDER && tags::of(name).is_none();
    let matchers: Vec<_> = search.matchers.iter().filter(|matcher| is_own(&matcher.name)).collect();
    selection = matchers
        .iter()
        .filter_map(|it| tags::narrow(it, column(&it.name)))
        .fold(selection, Selection::filter);
    selection = match search.wanted {
        Wanted::Series => selection.select(keys).select(["series_id", "label"].map(field)),
        Wanted::Names => selection.group_by(keys).select([Aggregate::Keys("label".into())]),
        Wanted::Values(_) => selection.group_by(keys),
    };

    let (mut candidates, mut bytes) = (vec![], 0);
    store.rows(selection, &mut |row| {
        let candidate = decode(row, &own, &tagged, search.wanted).ok_or_else(unexpected_row)?;
        if matches_all(store, matchers.iter().copied(), &candidate.labels)? {
            bytes += size_of::<Candidate>() + candidate.labels.bytes() + candidate.tags.bytes();
            candidates.push(candidate);
        }
        if bytes > CANDIDATE_BYTES_MAX {
            return Err(Error::TooLarge(format!("a selector covers over {} series", candidates.len())));
        }
        Ok(())
    })?;
    Ok(candidates)
}

fn decode(
    row: Vec<Value>,
    own: &[(&str, Expr)],
    tagged: &[(&str, Expr)],
    wanted: Wanted<'_>,
) -> Option<Candidate> {
    let mut cells = row.into_iter();
    let values: Vec<String> = cells.by_ref().take(own.len() + tagged.len()).map(text).collect();
    let (id, others): (_, BTreeMap<String, String>) = match wanted {
        Wanted::Series => {
            let (id, json) = (cells.next()?.as_u64()?, text(cells.next()?));
            (id, if json.is_empty() { BTreeMap::new() } else { serde_json::from_str(&json).ok()? })
        }
        Wanted::Names => {
            let names: Vec<String> = serde_json::from_value(cells.next()?).ok()?;
            (0, names.into_iter().map(|name| (name, "?".to_owned())).collect())
        }
        Wanted::Values(_) => (0, BTreeMap::new()),
    };
    let mut pairs = own.iter().chain(tagged).zip(&values).map(|((name, _), value)| (*name, value.as_str()));
    let others = others.iter().map(|(name, value)| (name.as_str(), value.as_str()));
    let labels = others.chain(pairs.by_ref().take(own.len())).collect();
    Some(Candidate { labels, tags: pairs.collect(), id })
}

/// The value of a series' own label.
fn column(label: &str) -> Expr {
    if label == NAME { field("metric") } else { field(format!("label.{label}")) }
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

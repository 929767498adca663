//! Finds the series that a selector matches, and gives them their tags.
//!
//! A tag becomes a label only if the query names it, with its prefix. A series' own label of that name, which
//! a recording rule may have given it, comes first.

use std::collections::{BTreeMap, HashMap};

use metaflow_query::language::{
    Column, Each, Error, Labels, Matcher, NAME, SearchGuard, tags, text, unexpected_row,
};
use metaflow_query::{
    Selection,
    selection::{Aggregate, Expr, ExprKind, Literal, Operator, Predicate, field},
};
use serde_json::Value;

use super::selector::{Selector, column};
use crate::store::{Search, Store, Wanted, seconds};
use crate::{Needed, source::TENANT};

/// Series per statement. With up to 3 KB of labels each, they fit the querier's limit of 64 MiB.
const PAGE_SERIES: usize = 20_000;
/// Maximum series whose IDs and metric keys fit into the text of one statement.
pub(super) const BATCH_SERIES_MAX: usize = 5_000;
/// Memory for the label combinations of a search for names or values.
const GROUP_BYTES_MAX: usize = 64 << 20;

/// A series without its samples.
#[derive(Clone)]
pub(in crate::store) struct Found {
    pub(in crate::store) labels: Labels,
    pub(in crate::store) id: u64,
    pub(super) metric_key: u64,
    /// Empty if its labels identify its source.
    pub(super) sender: String,
    /// If it has a sender and only some labels were read, a hash of all of them.
    pub(super) labels_hash: u64,
}

/// Some candidates, and the condition for those after them, if there may be any.
type Page = (Vec<Found>, Option<Predicate>);

/// Which labels of the candidates are read.
#[derive(Clone, Copy)]
enum Read<'a> {
    All,
    Only(&'a [&'a str]),
    /// These, and [`Found::labels_hash`].
    WithHash(&'a [&'a str]),
}

struct Finder<'a> {
    store: Store<'a>,
    search: &'a Search<'a>,
    selector: Selector<'a>,
}

/// Passes on the matching series in pages, ordered by metric and ID. No statement is running meanwhile.
pub(in crate::store) fn find(
    store: Store<'_>,
    search: &Search<'_>,
    needed: Needed,
    each: Each<'_, Vec<Found>>,
) -> Result<(), Error> {
    let (finder, mut after, mut has_senders) = (Finder::new(store, search)?, None, true);
    // A few labels are much cheaper to read and decode than all of them.
    let names = (needed != Needed::All).then(|| finder.names().ok()).flatten();
    loop {
        let candidates = after.into_iter().fold(finder.selector.candidates.clone(), Selection::filter);
        let (mut page, next) = match &names {
            None => finder.page(candidates, Read::All)?,
            Some(names) => finder.page_with(candidates, names, &mut has_senders)?,
        };
        let mut untagged: Vec<_> = page.iter_mut().filter(|it| finder.lacks_tags(&it.labels)).collect();
        untagged.chunks_mut(BATCH_SERIES_MAX).try_for_each(|batch| finder.add_tags(batch))?;
        let mut matching = Vec::with_capacity(page.len());
        for series in page {
            matching.extend(finder.matches(search.matchers, &series.labels)?.then_some(series));
        }
        each(matching)?;
        if next.is_none() {
            return Ok(());
        }
        after = next;
    }
}

/// Passes on the labels that a search wants.
pub(in crate::store) fn search(
    store: Store<'_>,
    search: &Search<'_>,
    each: Each<'_, Labels>,
) -> Result<(), Error> {
    let hides_tenant = store.tenants.len() == 1 && !search.named_labels.contains(TENANT);
    let mut each =
        |labels: Labels| each(if hides_tenant { labels.filtered(|name| name != TENANT) } else { labels });
    if search.wanted == Wanted::Series {
        return find(store, search, Needed::All, &mut |page| {
            page.into_iter().try_for_each(|series| each(series.labels))
        });
    }
    let finder = Finder::new(store, search)?;
    for (labels, tags) in finder.groups()? {
        let labels = finder.with_tags(&labels, &tags);
        if finder.matches(search.matchers, &labels)? {
            each(labels)?;
        }
    }
    Ok(())
}

impl<'a> Finder<'a> {
    fn new(store: Store<'a>, search: &'a Search<'a>) -> Result<Self, Error> {
        Ok(Self { store, search, selector: Selector::new(search, store.tenants)? })
    }

    /// The labels that the query names, other than the metric name. Fails if they are too many for columns.
    fn names(&self) -> Result<Vec<&'a str>, Error> {
        let named = self.search.named_labels.iter().map(String::as_str);
        let names = Vec::from_iter(named.filter(|name| !matches!(*name, "" | NAME)));
        tags::check_count(names.len()).map(|()| names)
    }

    /// The first of these candidates, with these labels. The hash of the others triples the cost, and only
    /// series with senders need it. `has_senders` says whether the previous page had any.
    fn page_with(
        &self,
        candidates: Selection,
        names: &[&str],
        has_senders: &mut bool,
    ) -> Result<Page, Error> {
        let any_sender = |(page, _): &Page| page.iter().any(|series| !series.sender.is_empty());
        if !*has_senders {
            let page = self.page(candidates.clone(), Read::Only(names))?;
            if !any_sender(&page) {
                return Ok(page);
            }
        }
        let page = self.page(candidates, Read::WithHash(names))?;
        *has_senders = any_sender(&page);
        Ok(page)
    }

    /// The first of these candidates.
    fn page(&self, candidates: Selection, read: Read<'_>) -> Result<Page, Error> {
        let (names, last_column) = match read {
            Read::All => (None, Some(field("label"))),
            Read::Only(names) => (Some(names), None),
            Read::WithHash(names) => (Some(names), Some(labels_hash())),
        };
        let selection = candidates
            .select(["metric", "series_id", "metric_key", "sender"].map(field))
            .select(names.into_iter().flatten().map(|name| column(name)))
            .select(last_column)
            .order_by(field("metric"))
            .order_by(field("series_id"))
            .limit(PAGE_SERIES as u64);
        let (mut page, mut count, mut next) = (vec![], 0, None);
        self.store.blocks(selection, &mut |block| {
            let ([metrics, ids, keys, senders], rest) =
                block.split_first_chunk().ok_or_else(unexpected_row)?;
            let (metrics, keys, senders) = (metrics.texts()?, keys.integers()?, senders.texts()?);
            let rest = rest.iter().map(Column::texts).collect::<Result<Vec<_>, _>>()?;
            let hashes = rest.last().filter(|_| matches!(read, Read::WithHash(_)));
            for (row, id) in ids.integers()?.iter().enumerate() {
                let values = rest.iter().map(|column| column[row].as_str());
                let labels = decode(&metrics[row], values, names).ok_or_else(unexpected_row)?;
                let series = Found {
                    labels,
                    id: id.cast_unsigned(),
                    metric_key: keys[row].cast_unsigned(),
                    sender: senders[row].clone(),
                    labels_hash: hashes.and_then(|column| column[row].parse().ok()).unwrap_or(0),
                };
                count += 1;
                next = (count == PAGE_SERIES).then(|| follows(&series));
                page.extend(self.is_allowed(&series.labels)?.then_some(series));
            }
            Ok(())
        })?;
        Ok((page, next))
    }

    /// The distinct combinations of the named labels among the candidates, each with the values of the tags.
    fn groups(&self) -> Result<Vec<(Labels, Vec<String>)>, Error> {
        let names = [self.names()?, vec![NAME]].concat();
        let tags = self.selector.tags.iter().map(|(_, tag)| tag.clone());
        let keys = names.iter().map(|name| column(name)).chain(tags);
        let wants_names = self.search.wanted == Wanted::Names;
        let selection = (self.selector.candidates.clone().group_by(keys))
            .select(wants_names.then(|| Aggregate::Keys("label".into())));
        let (mut groups, mut bytes) = (vec![], 0);
        self.store.rows(selection, &mut |mut row| {
            let others = if wants_names { row.pop() } else { Some(Value::Array(vec![])) };
            let others: Vec<String> =
                others.and_then(|it| serde_json::from_value(it).ok()).ok_or_else(unexpected_row)?;
            let cells: Vec<String> = row.into_iter().map(text).collect();
            let Some((values, tags)) = cells.split_at_checked(names.len()) else {
                return Err(unexpected_row());
            };
            let others = others.iter().map(|name| (name.as_str(), "?"));
            let labels: Labels =
                others.chain(names.iter().copied().zip(values.iter().map(String::as_str))).collect();
            if self.is_allowed(&labels)? {
                bytes += size_of::<(Labels, Vec<String>)>() + labels.bytes();
                bytes += tags.iter().map(|tag| size_of::<String>() + tag.len()).sum::<usize>();
                groups.push((labels, tags.to_vec()));
            }
            if bytes > GROUP_BYTES_MAX {
                return Err(Error::TooLarge(format!("a search covers over {} label sets", groups.len())));
            }
            Ok(())
        })?;
        Ok(groups)
    }

    fn lacks_tags(&self, labels: &Labels) -> bool {
        self.selector.tags.iter().any(|(name, _)| labels.get(name).is_empty())
    }

    fn with_tags(&self, labels: &Labels, values: &[String]) -> Labels {
        let tags = self.selector.tags.iter().zip(values).map(|((name, _), value)| (*name, value.as_str()));
        tags.chain(labels.iter()).collect()
    }

    /// Reads the tags by ID. With the conditions on tags, a series could get those of an earlier row.
    fn add_tags(&self, batch: &mut [&mut Found]) -> Result<(), Error> {
        let (Some(first), Some(last)) = (batch.first(), batch.last()) else { return Ok(()) };
        let selection = Selection::new("series")
            .range(seconds(self.search.start_ms, self.search.end_ms))
            .filter(field("metric").compare(Operator::GreaterEqual, first.labels.get(NAME)))
            .filter(field("metric").compare(Operator::LessEqual, last.labels.get(NAME)))
            .filter(field("series_id").is_in(batch.iter().map(|series| series.id)))
            .select([field("series_id")])
            .select(self.selector.tags.iter().map(|(_, tag)| tag.clone()));
        let mut by_id: HashMap<_, _> = batch.iter_mut().map(|it| (it.id, &mut it.labels)).collect();
        self.store.rows(selection, &mut |row| {
            let mut cells = row.into_iter();
            let labels =
                cells.next().and_then(|id| by_id.get_mut(&id.as_u64()?)).ok_or_else(unexpected_row)?;
            **labels = self.with_tags(labels, &Vec::from_iter(cells.map(text)));
            Ok(())
        })
    }

    fn is_allowed(&self, labels: &Labels) -> Result<bool, Error> {
        self.matches(self.selector.own_matchers.iter().copied(), labels)
    }

    fn matches<'m>(
        &self,
        matchers: impl IntoIterator<Item = &'m Matcher>,
        labels: &Labels,
    ) -> Result<bool, Error> {
        self.store.backend.check_canceled()?;
        SearchGuard::run(
            || self.store.backend.check_canceled(),
            |guard| matchers.into_iter().all(|matcher| matcher.matches(labels.get(&matcher.name), guard)),
        )
    }
}

/// `values` has those of the labels in `names`, or else one JSON object.
fn decode<'a>(
    metric: &'a str,
    mut values: impl Iterator<Item = &'a str>,
    names: Option<&[&'a str]>,
) -> Option<Labels> {
    Some(if let Some(names) = names {
        let sent = names.iter().copied().zip(values);
        all_labels(metric, sent.filter(|(_, value)| !value.is_empty()))
    } else {
        let json = Some(values.next()?).filter(|json| !json.is_empty()).unwrap_or("{}");
        // Borrowing saves two allocations per label, but fails on escapes.
        if let Ok(sent) = serde_json::from_str::<BTreeMap<&str, &str>>(json) {
            all_labels(metric, sent.into_iter())
        } else {
            let sent: BTreeMap<String, String> = serde_json::from_str(json).ok()?;
            all_labels(metric, sent.iter().map(|(name, value)| (name.as_str(), value.as_str())))
        }
    })
}

fn all_labels<'a>(metric: &'a str, sent: impl Iterator<Item = (&'a str, &'a str)>) -> Labels {
    sent.chain([(NAME, metric)]).collect()
}

/// The condition that a row comes after this series in the order of the table's primary key.
fn follows(series: &Found) -> Predicate {
    let metric = |operator| field("metric").compare(operator, series.labels.get(NAME));
    let has_greater_id = field("series_id").compare(Operator::Greater, series.id);
    Predicate::Any(vec![
        metric(Operator::Greater),
        Predicate::All(vec![metric(Operator::Equal), has_greater_id]),
    ])
}

/// See [`Found::labels_hash`]. It is text, like the labels before it.
fn labels_hash() -> Expr {
    let hash = Expr::call("toString", [Expr::call("cityHash64", [field("label")])]);
    let none = ExprKind::Literal(Literal::Text(String::new())).into();
    Expr::call("if", [Expr::call("notEmpty", [field("sender")]), hash, none])
}

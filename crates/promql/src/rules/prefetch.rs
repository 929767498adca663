//! Reads the recent samples of a group's metrics in a few statements, rather than two for each selector.
//!
//! The numbers of series, which may be outdated, only decide what is worth reading. A selector that is not
//! covered goes to the store.

use std::{
    cell::RefCell,
    collections::{BTreeMap, BTreeSet, HashMap},
};

use metaflow_query::language::{Backend, Each, Error, Matcher, NAME, Pattern};

use super::{is_tag, metric};
use crate::store::{Store, ingested};
use crate::{
    Fetch, Needed, Query, Series, Source, Steps,
    api::QUERY_BYTES_MAX,
    source::{SENDER, TENANT},
};

/// The ranges that are read, longest first.
const RANGES_MS: [i64; 3] = [21_600_000, 3_600_000, 300_000];
/// Costs are in samples, which are assumed to be this far apart.
const SAMPLE_INTERVAL_MS: i64 = 15_000;
const SERIES_COST: u64 = 30;
const SELECTOR_COST: u64 = 30_000;
const COST_MAX: u64 = 1_000_000;
const BYTES_MAX: usize = 32 << 20;
/// Metrics whose names fit into one statement.
const METRICS_MAX: usize = 500;
/// How often series are counted.
const COUNT_INTERVAL_MS: u64 = 600_000;

#[derive(Default)]
pub struct Prefetch {
    /// The selectors of each query.
    selectors: HashMap<String, Vec<Selector>>,
    /// Today's series by metric, or `None` if it has never had one.
    counts: HashMap<String, Option<u64>>,
    counted_ms: i64,
    /// By metric, the start of what was read, and its series.
    series: HashMap<String, (i64, Vec<Series>)>,
    time_ms: i64,
}

struct Selector {
    metric: String,
    /// How far back it reads, if it can be served from here.
    range_ms: Option<i64>,
}

/// A source without series, which lists what is fetched from it.
struct Collector(i64, RefCell<Vec<Selector>>);

impl Prefetch {
    /// Reads what these queries need at a time.
    pub fn read(
        &mut self,
        queries: &[String],
        time_ms: i64,
        backend: &dyn Backend,
        now_ms: i64,
    ) -> Result<(), Error> {
        let (store, mut known) =
            (Store { backend, now_ms, tenants: &[] }, std::mem::take(&mut self.selectors));
        (self.time_ms, self.series) = (time_ms, HashMap::new());
        let mut ranges = BTreeMap::<String, Vec<i64>>::new();
        for text in queries {
            backend.check_canceled()?;
            let find = || known.remove(text).unwrap_or_else(|| selectors(text, time_ms));
            for Selector { metric, range_ms } in self.selectors.entry(text.clone()).or_insert_with(find) {
                ranges.entry(metric.clone()).or_default().extend(*range_ms);
            }
        }
        self.count(store, ranges.keys())?;
        let mut bytes = 0;
        for (range_ms, metrics) in self.plan(&ranges) {
            for metrics in metrics.chunks(METRICS_MAX) {
                match self.read_metrics(store, metrics, time_ms - range_ms, &mut bytes) {
                    // They are far larger than they seemed, so leave them to their selectors for a while.
                    Err(Error::TooLarge(_)) => {
                        self.counts.extend(metrics.iter().map(|name| ((*name).to_owned(), Some(COST_MAX))));
                    }
                    result => result?,
                }
            }
        }
        Ok(())
    }

    /// Frees the samples.
    pub fn release(&mut self) {
        self.series = HashMap::new();
    }

    /// All series of the fetch's metric, if they were read for its whole range.
    pub(super) fn get(&self, fetch: &Fetch<'_>) -> Option<&[Series]> {
        let (start_ms, all) = self.series.get(metric(fetch)?)?;
        // Whether the counters of two senders can be joined depends on the range.
        let is_usable = !fetch.reads_counters() || !all.iter().any(|series| series.is_merged);
        (is_usable && range_ms(fetch, self.time_ms)? <= self.time_ms - start_ms).then_some(all)
    }

    pub(super) fn unknown_metrics(&self, text: &str) -> impl Iterator<Item = &String> {
        let names = self.selectors.get(text).into_iter().flatten().map(|selector| &selector.metric);
        names.filter(|name| self.counts.get(*name) == Some(&None))
    }

    fn count<'a>(
        &mut self,
        store: Store<'_>,
        metrics: impl Iterator<Item = &'a String>,
    ) -> Result<(), Error> {
        if self.counted_ms.abs_diff(store.now_ms) >= COUNT_INTERVAL_MS {
            (self.counted_ms, self.counts) = (store.now_ms, HashMap::new());
        }
        let new = Vec::from_iter(metrics.filter(|name| !self.counts.contains_key(*name)).map(String::as_str));
        for metrics in new.chunks(METRICS_MAX) {
            let mut counts = ingested::count(store, metrics, self.time_ms - RANGES_MS[1])?;
            let missing = Vec::from_iter(metrics.iter().copied().filter(|name| !counts.contains_key(*name)));
            if !missing.is_empty() {
                counts.extend(ingested::count(store, &missing, 0)?.into_keys().map(|name| (name, 0)));
            }
            self.counts.extend(metrics.iter().map(|name| ((*name).to_owned(), counts.get(*name).copied())));
        }
        Ok(())
    }

    /// The metrics to read, by range. Unknown ones are always read, to notice when they appear.
    fn plan<'a>(&self, ranges: &'a BTreeMap<String, Vec<i64>>) -> BTreeMap<i64, Vec<&'a str>> {
        let (mut plan, mut budget) = (BTreeMap::<i64, Vec<&str>>::new(), COST_MAX);
        for (name, ranges) in ranges {
            let count = self.counts.get(name).copied().flatten();
            let cost =
                |range_ms: i64| count.unwrap_or(0) * (SERIES_COST + (range_ms / SAMPLE_INTERVAL_MS) as u64);
            let gain = |range_ms: i64| {
                let served = ranges.iter().filter(|it| **it <= range_ms).count() as u64;
                (served * SELECTOR_COST).saturating_sub(cost(range_ms))
            };
            let best = RANGES_MS.into_iter().filter(|it| cost(*it) <= budget).max_by_key(|it| gain(*it));
            if let Some(range_ms) = best.filter(|it| gain(*it) > 0 || count.is_none()) {
                budget -= cost(range_ms);
                plan.entry(range_ms).or_default().push(name);
            }
        }
        plan
    }

    fn read_metrics(
        &mut self,
        store: Store<'_>,
        metrics: &[&str],
        start_ms: i64,
        bytes: &mut usize,
    ) -> Result<(), Error> {
        let names = || metrics.iter().map(|name| (*name).to_owned());
        let pattern = Pattern::OneOf(names().collect());
        let fetch = Fetch {
            matchers: &[Matcher { pattern, ..Matcher::equal(NAME.to_owned(), String::new()) }],
            needed: Needed::All,
            start_ms,
            end_ms: self.time_ms,
            named_labels: &BTreeSet::new(),
            step_ms: None,
            range_ms: self.time_ms - start_ms,
            origin_ms: None,
            function: None,
        };
        let mut read: HashMap<_, Vec<Series>> = names().map(|name| (name, vec![])).collect();
        ingested::select(store, &fetch, &mut |series| {
            *bytes += series.bytes();
            if let Some(all) = read.get_mut(series.labels.get(NAME)) {
                all.push(series);
            }
            if *bytes > BYTES_MAX { Err(Error::TooLarge(String::new())) } else { Ok(()) }
        })?;
        for (name, all) in read {
            // How senders are combined depends on the range and the function.
            let is_usable = all.iter().all(|it| !it.is_delta && it.labels.get(SENDER).is_empty());
            if let Some(count) = self.counts.get_mut(&name).filter(|_| !all.is_empty()) {
                *count = Some(if is_usable { all.len() as u64 } else { COST_MAX }).max(*count);
            }
            self.series.extend(is_usable.then_some((name, (start_ms, all))));
        }
        Ok(())
    }
}

impl Source for Collector {
    fn select(&self, fetch: &Fetch<'_>, _: Each<'_, Series>) -> Result<(), Error> {
        let selector = |name: &str| Selector { metric: name.to_owned(), range_ms: range_ms(fetch, self.0) };
        self.1.borrow_mut().extend(metric(fetch).map(selector));
        Ok(())
    }

    /// Without series, only a query that is expensive by itself gets here.
    fn check_canceled(&self) -> Result<(), Error> {
        Err(Error::Interrupted)
    }
}

/// The evaluation of the rule itself reports any error.
fn selectors(text: &str, time_ms: i64) -> Vec<Selector> {
    let collector = Collector(time_ms, RefCell::default());
    Query::parse(text, Steps::instant(time_ms)).and_then(|it| it.evaluate(&collector, QUERY_BYTES_MAX)).ok();
    collector.1.into_inner()
}

fn range_ms(fetch: &Fetch<'_>, time_ms: i64) -> Option<i64> {
    let is_served =
        fetch.end_ms <= time_ms && !fetch.named_labels.iter().any(|name| is_tag(name) || name == TENANT);
    is_served.then(|| time_ms - fetch.start_ms)
}

//! Cuts a range into windows, and loads those that the cache lacks.
//!
//! A statement costs more to plan than a service's new rows do to read. So one statement loads a whole run of
//! missing windows, and a short run also for the other services that somebody is watching.

use std::{
    collections::HashMap,
    ops::Range,
    sync::{Arc, Mutex},
};

use metaflow_query::{Coverage, ROWS_MAX, selection::field};
use metaflow_schema::names::plain_names;

use super::{
    Error, MissingShards, QueryBackend, Reader,
    breakdown::Breakdown,
    cache::{Cache, Loaded, Version},
    level::Level,
    lock,
    window::{self, Row, Window},
};

/// About half of what fits into a result.
const ROWS_PER_STATEMENT: usize = 100_000;
/// A refresh lacks the open minutes, and those that the job has just computed.
const REFRESHED_SECONDS: u32 = 180;
/// Pages refresh at least once a minute.
const WATCHED_SECONDS: u32 = 90;
/// These keep a statement's list of names within its limits.
const WATCHED_MAX: usize = 1_000;
const NAME_BYTES_MAX: usize = 200;

/// The windows of a node.
pub(super) struct Windows {
    cache: Cache<Key, Vec<Row>>,
    watched: Mutex<HashMap<(Series, String), Watch>>,
}

/// Windows that one statement can load together.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash)]
struct Series {
    level: &'static Level,
    width: u32,
    /// The tag that names the service, if they are those of single services.
    focus: Option<&'static str>,
}

#[derive(Debug, Clone, PartialEq, Eq, Hash)]
struct Key {
    series: Series,
    service: Option<String>,
    start: u32,
    /// `None` while it grows with the counted end, so that it replaces its predecessor.
    end: Option<u32>,
}

struct Watch {
    read_at: u32,
    /// Those of its largest window.
    rows: usize,
}

/// Collects the windows of one breakdown.
pub(super) struct Loader<'a, S> {
    reader: &'a Reader<S>,
    series: Series,
    service: Option<String>,
    slots: Vec<Slot>,
}

struct Slot {
    seconds: Range<u32>,
    version: Version,
    window: Option<Arc<Window>>,
}

impl Windows {
    pub(super) fn new(bytes_max: usize) -> Self {
        Self { cache: Cache::new(bytes_max), watched: Mutex::default() }
    }

    fn watch(&self, series: Series, service: String, watch: Watch) {
        let mut watched = lock(&self.watched);
        watched.retain(|_, other| other.read_at.saturating_add(WATCHED_SECONDS) >= watch.read_at);
        let key = (series, service);
        if key.1.len() <= NAME_BYTES_MAX && (watched.len() < WATCHED_MAX || watched.contains_key(&key)) {
            watched.insert(key, watch);
        }
    }

    /// As many of the services that are watched as have at most this many rows in a window.
    fn watched(&self, series: Series, rows_max: usize) -> Vec<String> {
        let watched = lock(&self.watched);
        let mut rows = 0;
        let fitting = watched.iter().filter(|((own, _), _)| *own == series).take_while(|(_, watch)| {
            rows += watch.rows;
            rows <= rows_max
        });
        fitting.map(|((_, service), _)| service.clone()).collect()
    }
}

impl<'a, S: QueryBackend> Loader<'a, S> {
    pub(super) fn new(
        reader: &'a Reader<S>,
        level: &'static Level,
        breakdown: &Breakdown,
        coverage: &Coverage,
    ) -> Self {
        let usual = breakdown.period.fleet_step(level.windows).next_multiple_of(coverage.resolution);
        let width = coverage.step.unwrap_or(usual);
        let Range { start, end } = coverage.seconds;
        let slot = |bucket: u32| {
            let seconds = bucket.max(start)..bucket.saturating_add(width).min(end);
            Slot { version: reader.version(&seconds, seconds.end), seconds, window: None }
        };
        let slots = Coverage { step: Some(width), ..coverage.clone() }.buckets().map(slot).collect();
        let (focus, service) = breakdown.focus.clone().unzip();
        Self { reader, series: Series { level, width, focus }, service, slots }
    }

    /// Each window, with the start of its step.
    pub(super) async fn windows(mut self) -> Result<Vec<(u32, Arc<Window>)>, Error> {
        let querier = &self.reader.querier;
        let shared = &querier.shared.windows;
        while let Some(run) = self.next_run() {
            let is_refresh = self.seconds(&run).len() <= (2 * self.series.width + REFRESHED_SECONDS) as usize;
            let owner = self.service.clone().filter(|_| !is_refresh);
            let _turn = shared.cache.turns.take(querier, self.key(owner, &(0..0))).await?;
            if self.next_run().is_some_and(|still| still == run) {
                let rows_max = if is_refresh { ROWS_PER_STATEMENT / run.len() } else { 0 };
                self.load(run, rows_max).await?;
            }
        }
        if let Some(service) = self.service.clone() {
            let rows = self.rows_per_window().unwrap_or(0).max(1);
            shared.watch(self.series, service, Watch { read_at: self.reader.now, rows });
        }
        let width = self.series.width;
        let windows = self
            .slots
            .into_iter()
            .filter_map(|slot| Some((slot.seconds.start / width * width, slot.window?)));
        let windows = Vec::from_iter(windows);
        querier.missing.extend(windows.iter().flat_map(|(_, window)| window.missing.iter().cloned()));
        Ok(windows)
    }

    /// Takes what the cache has, and returns the latest missing slots that one statement can load.
    fn next_run(&mut self) -> Option<Range<usize>> {
        let cache = &self.reader.querier.shared.windows.cache;
        for at in 0..self.slots.len() {
            let Slot { seconds, version, window: None } = &self.slots[at] else { continue };
            self.slots[at].window = cache.get(&self.key(self.service.clone(), seconds), *version);
        }
        let last = self.slots.iter().rposition(|slot| slot.window.is_none())?;
        let slots_max = match self.rows_per_window() {
            _ if !self.is_bucket(&self.slots[last]) => 1,
            Some(rows) => (ROWS_PER_STATEMENT / rows.max(1)).max(1),
            None if self.service.is_some() => usize::MAX,
            // The first two show how large the fleet is.
            None => 2,
        };
        let earlier = self.slots[..last].iter().rev().take(slots_max - 1);
        let more = earlier.take_while(|slot| slot.window.is_none() && self.is_bucket(slot)).count();
        Some(last - more..last + 1)
    }

    /// Loads these slots, and the same for watched services with up to `rows_max` rows per window.
    async fn load(&mut self, run: Range<usize>, rows_max: usize) -> Result<(), Error> {
        let Series { level, width, focus } = self.series;
        let shared = &self.reader.querier.shared.windows;
        let step = self.is_bucket(&self.slots[run.start]).then_some(width);
        let mut selection = window::selection(level, &self.seconds(&run), step);
        let empty = || vec![Vec::<Row>::new(); run.len()];
        let mut loaded = HashMap::from([(self.service.clone(), empty())]);
        if let Some(tag) = focus {
            loaded
                .extend(shared.watched(self.series, rows_max).into_iter().map(|name| (Some(name), empty())));
            selection = selection.filter(field(tag).is_in(loaded.keys().flatten()));
        }
        let missing = MissingShards::default();
        let querier = self.reader.querier.recording(&missing);
        let rows: Vec<Row> = Box::pin(querier.select_all(selection, self.reader.now)).await?;
        if rows.len() as u64 >= ROWS_MAX {
            return Err(Error::TooLarge(format!("a window has {ROWS_MAX} rows or more")));
        }
        let position = focus.and_then(|tag| level.position(tag));
        for row in rows {
            let at = self.slots[run.clone()].partition_point(|slot| slot.seconds.end <= row.sums.first);
            let at = at.min(run.len() - 1);
            // A name without qualifiers means all services that share it.
            let owners = match position.and_then(|position| row.values().nth(position)) {
                Some(shown) => plain_names(shown).map(|name| Some(name.to_owned())).collect(),
                None => vec![None],
            };
            for (owner, row) in owners.iter().zip(std::iter::repeat_n(row, owners.len())) {
                if let Some(windows) = loaded.get_mut(owner) {
                    windows[at].push(row);
                }
            }
        }
        let missing = missing.names();
        for (service, windows) in loaded {
            for (at, mut content) in run.clone().zip(windows) {
                content.shrink_to_fit();
                let bytes =
                    content.iter().map(Row::bytes).sum::<usize>() + service.as_ref().map_or(0, String::len);
                let window = Arc::new(Loaded { content, missing: missing.clone() });
                if self.reader.is_as_expected(&missing) {
                    let key = self.key(service.clone(), &self.slots[at].seconds);
                    shared.cache.insert(key, self.slots[at].version, Arc::clone(&window), bytes);
                }
                if service == self.service {
                    self.slots[at].window = Some(window);
                }
            }
        }
        Ok(())
    }

    /// Whether a query with buckets reads exactly its seconds. Buckets of minutes would round them.
    fn is_bucket(&self, Slot { seconds, .. }: &Slot) -> bool {
        let is_whole = |second: u32| second.is_multiple_of(60);
        !is_whole(self.series.width)
            || is_whole(seconds.start)
                && (is_whole(seconds.end) || seconds.end == self.reader.counted_until())
    }

    fn rows_per_window(&self) -> Option<usize> {
        self.slots.iter().filter_map(|slot| Some(slot.window.as_ref()?.content.len())).max()
    }

    fn seconds(&self, run: &Range<usize>) -> Range<u32> {
        self.slots[run.start].seconds.start..self.slots[run.end - 1].seconds.end
    }

    fn key(&self, service: Option<String>, seconds: &Range<u32>) -> Key {
        let is_growing =
            seconds.end == self.reader.counted_until() && !seconds.end.is_multiple_of(self.series.width);
        let end = (!is_growing).then_some(seconds.end);
        Key { series: self.series, service, start: seconds.start, end }
    }
}

//! Looks up the names of tags and the labels of series in ClickHouse, and caches them.
//!
//! Only ClickHouse has all of them: a node learns resources' names lazily, and a series' row may have passed
//! through another node or an earlier run. While ClickHouse is down, rows therefore wait in the queue.

use std::{
    collections::{HashMap, HashSet},
    sync::Arc,
    time::Duration,
};

use metaflow_actors::runtime::{backoff::Backoff, demand::Demand};
use metaflow_actors::store::{Error, Store, StoredSeries, lookup};
use metaflow_actors::writer::BeforeInsert;
use metaflow_schema::tables::{
    SERIES,
    telemetry::{DELTA_SUFFIX, REPLICA_LABEL, REPLICA_PREFIX},
};
use tokio::time::{Instant, sleep};

use crate::{
    Status,
    config::ExportProtocol,
    histograms::Part,
    otlp,
    protobuf::Message,
    remote_write,
    tags::{self, Key, Names, TagIds},
};

/// IDs per statement, whose text is limited to 256 KiB.
const IDS_MAX: usize = 4_000;
/// How long names are cached, and how many.
const NAMES_TTL: Duration = Duration::from_secs(60);
const NAMES_MAX: usize = 50_000;
/// How long a series is cached. Its row changes at most once an hour.
const SERIES_TTL: Duration = Duration::from_secs(600);
/// Memory for cached series: about 200,000 typical ones.
const SERIES_BYTES_MAX: usize = 96 << 20;
/// How long a sample waits for its series' row, which the writer usually stores within a second.
const SERIES_TIMEOUT: Duration = Duration::from_secs(30);
const SERIES_RETRY_INTERVAL: Duration = Duration::from_millis(500);

/// The fields that all samples of a series share, encoded for one protocol.
#[derive(Debug, Clone, Default, PartialEq, Eq, PartialOrd, Ord)]
pub(super) struct EncodedSeries {
    pub(super) labels: Message,
    /// Only for OTLP, like the fields below.
    pub(super) resource: Message,
    pub(super) metric: Message,
    /// The labels again, under the field number that they have in a histogram.
    pub(super) histogram_labels: Message,
    pub(super) is_counter: bool,
}

#[derive(Debug)]
pub(super) struct CachedSeries {
    pub(super) encoded: EncodedSeries,
    /// Only for OTLP: the histogram that it is a part of.
    pub(super) histogram: Option<Box<(EncodedSeries, Part)>>,
    fetched: Instant,
}

pub(super) struct Resolver {
    store: Store,
    demand: Demand,
    flush_names: BeforeInsert,
    status: Arc<Status>,
    pub(super) names: Names,
    names_since: Instant,
    pub(super) series: HashMap<u64, CachedSeries>,
    series_bytes: usize,
    /// When a lookup last failed. The writer, too, needs time to catch up after an outage.
    failed: Option<Instant>,
}

impl Resolver {
    pub(super) fn new(store: Store, demand: Demand, flush_names: BeforeInsert, status: Arc<Status>) -> Self {
        let (names, series, names_since) = (Names::new(), HashMap::new(), Instant::now());
        Self { store, demand, flush_names, status, names, names_since, series, series_bytes: 0, failed: None }
    }

    /// Makes `names` contain these keys. One that is not stored gets an empty name.
    pub(super) async fn load_names(&mut self, keys: impl IntoIterator<Item = Key>) {
        if self.names_since.elapsed() >= NAMES_TTL || self.names.len() >= NAMES_MAX {
            (self.names, self.names_since) = (Names::new(), Instant::now());
        }
        let is_missing = |key: &Key| key.1 != 0 && !self.names.contains_key(key);
        let missing = Vec::from_iter(keys.into_iter().filter(is_missing).collect::<HashSet<_>>());
        let (store, flush_names) = (self.store.clone(), Arc::clone(&self.flush_names));
        let found = self.look_up(&missing, async |keys| {
            flush_names().await.map_err(Error::Unknown)?;
            lookup::tag_values(&store, keys).await
        });
        let found = found.await;
        self.names.extend(missing.into_iter().map(|key| (key, Arc::default())));
        self.names.extend(found.into_iter().map(|(key, value)| (key, Arc::new(value))));
    }

    /// Makes `series` contain those of these series that are stored in time. Their samples start at the Unix
    /// second `first`, and were queued at `since`.
    pub(super) async fn load_series(
        &mut self,
        ids: &[u64],
        first: u32,
        since: Instant,
        protocol: ExportProtocol,
    ) {
        if self.series_bytes >= SERIES_BYTES_MAX {
            (self.series, self.series_bytes) = (HashMap::new(), 0);
        }
        let (store, columns) = (self.store.clone(), tags::columns(""));
        let columns: Vec<&str> = columns.iter().map(String::as_str).collect();
        let is_stale = |id: &u64| self.series.get(id).is_none_or(|it| it.fetched.elapsed() >= SERIES_TTL);
        let mut missing: Vec<u64> = ids.iter().copied().filter(is_stale).collect();
        while !missing.is_empty() {
            let found =
                self.look_up(&missing, async |ids| lookup::series(&store, ids, first, &columns).await).await;
            let tag_ids = |series: &StoredSeries| TagIds::new(series.ids.iter().copied());
            self.load_names(found.iter().flat_map(|series| tag_ids(series).keys())).await;
            for mut series in found {
                name_sender(&mut series, store.node_id());
                let (encoded, histogram) = match (protocol, &tag_ids(&series).resolve(&self.names)) {
                    (ExportProtocol::Otlp, tags) => {
                        (otlp::series(&series, tags), otlp::part_of(&series, tags))
                    }
                    (ExportProtocol::RemoteWrite, tags) => (remote_write::series(&series, tags), None),
                };
                self.cache(series.id, CachedSeries { encoded, histogram, fetched: Instant::now() });
            }
            missing.retain(|id| !self.series.contains_key(id));
            if missing.is_empty() || self.failed.map_or(since, |it| it.max(since)).elapsed() >= SERIES_TIMEOUT
            {
                break;
            }
            // The writer would keep a row that nobody reads for longer than a sample waits.
            self.demand.request(|table| table == SERIES.number);
            sleep(SERIES_RETRY_INTERVAL).await;
        }
    }

    fn cache(&mut self, id: u64, series: CachedSeries) {
        let bytes = |cached: &CachedSeries| {
            let all = cached.histogram.iter().map(|it| &it.0).chain([&cached.encoded]);
            let parts = all.flat_map(|it| [&it.labels, &it.resource, &it.metric, &it.histogram_labels]);
            size_of::<CachedSeries>() + parts.map(|part| part.0.capacity()).sum::<usize>()
        };
        self.series_bytes += bytes(&series);
        self.series_bytes -= self.series.insert(id, series).as_ref().map_or(0, bytes);
    }

    /// Runs a lookup for all IDs, in as many statements and attempts as it takes.
    async fn look_up<I, T>(
        &mut self,
        mut ids: &[I],
        query: impl AsyncFn(&[I]) -> Result<Vec<T>, Error>,
    ) -> Vec<T> {
        let (mut found, mut count, mut backoff) = (Vec::new(), IDS_MAX, Backoff::default());
        while !ids.is_empty() {
            let (some, rest) = ids.split_at(count.min(ids.len()));
            match query(some).await {
                Ok(more) => {
                    found.extend(more);
                    ids = rest;
                    self.status.finish(0);
                }
                Err(Error::TooLarge(_)) if some.len() > 1 => count = some.len() / 2,
                Err(error) => {
                    self.status.retry(&format!("failed to look up tags: {error}"));
                    sleep(backoff.next_delay()).await;
                    self.failed = Some(Instant::now());
                }
            }
        }
        found
    }
}

/// Gives back ends the label by which they choose a member of an HA pair, and each node's totals of deltas a
/// series of their own.
fn name_sender(series: &mut StoredSeries, node_id: u32) {
    if let Some(replica) = series.sender.strip_prefix(REPLICA_PREFIX) {
        series.labels.insert(REPLICA_LABEL.to_owned(), replica.to_owned());
        series.sender.clear();
    } else if let Some(source) = series.sender.strip_suffix(DELTA_SUFFIX) {
        series.sender = format!("{source}@node-{node_id}");
    }
}

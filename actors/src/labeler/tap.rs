//! A live tap on the requests passing from the labeler to ClickHouse, for operators to watch.
//!
//! With no observers, it costs one atomic load per batch. An observer never blocks a batch, but may miss
//! requests, which are counted. Limits: [`OBSERVERS_MAX`], [`REQUESTS_PER_BATCH_MAX`] requests per batch, and
//! [`BATCHES_MAX`] queued batches. Resolving IDs and serving clients are handled in `node`.

use std::sync::{
    Arc, Mutex, MutexGuard, PoisonError,
    atomic::{AtomicU64, AtomicUsize, Ordering},
};

use metaflow_schema::{
    ColumnData,
    enums::{ObservationPoint, SignalSource},
    tables::L7_FLOW_LOG,
    texts::shortened,
};
use tokio::sync::mpsc;

use crate::runtime::rows::Rows;

/// Maximum concurrent observers per node.
pub const OBSERVERS_MAX: usize = 8;
/// Maximum requests per batch, more than anyone can read. The rest count as dropped.
pub const REQUESTS_PER_BATCH_MAX: usize = 1_000;
/// Maximum batches queued per observer.
pub const BATCHES_MAX: usize = 32;
/// Maximum length of a displayed string.
const TEXT_BYTES_MAX: usize = 256;

/// One request, copied from its row.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct TappedRequest {
    pub agent_id: u32,
    /// End time of the request, in Unix microseconds.
    pub time: u64,
    pub duration_us: u64,
    pub client: TappedPeer,
    pub server: TappedPeer,
    pub observation_point: u8,
    pub l7_protocol: u8,
    pub status: u8,
    pub code: i32,
    pub request_type_id: u32,
    pub request_domain_id: u32,
    pub endpoint_id: u32,
    pub resource: String,
    pub exception: String,
    pub trace_id: String,
    pub attributes: Vec<(String, String)>,
    pub req_tcp_seq: u32,
    pub request_id: u64,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct TappedPeer {
    pub service_type: u8,
    pub service_id: u32,
    pub ip: [u8; 16],
    pub port: u16,
}

/// Selects requests by their numeric fields. `None` matches everything.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct TapFilter {
    pub agent_id: Option<u32>,
    pub protocols: Option<Vec<u8>>,
    pub statuses: Option<Vec<u8>>,
}

/// Copies requests from passing batches to observers.
#[derive(Debug, Default)]
pub struct Tap {
    open: AtomicUsize,
    subscribers: Mutex<Vec<Subscriber>>,
    numbers: AtomicU64,
}

#[derive(Debug)]
struct Subscriber {
    number: u64,
    filter: TapFilter,
    calls: mpsc::Sender<Vec<TappedRequest>>,
    dropped: Arc<AtomicU64>,
}

/// A subscription to the tap, which ends on drop.
#[derive(Debug)]
pub struct Observer {
    tap: Arc<Tap>,
    number: u64,
    calls: mpsc::Receiver<Vec<TappedRequest>>,
    dropped: Arc<AtomicU64>,
}

impl Tap {
    /// Whether there are any observers.
    pub fn is_open(&self) -> bool {
        self.open.load(Ordering::Relaxed) != 0
    }

    fn subscribers(&self) -> MutexGuard<'_, Vec<Subscriber>> {
        self.subscribers.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Subscribes to future requests. Returns `None` if there are too many observers.
    pub fn observe(self: &Arc<Self>, filter: TapFilter) -> Option<Observer> {
        let mut subscribers = self.subscribers();
        if subscribers.len() >= OBSERVERS_MAX {
            return None;
        }
        let number = self.numbers.fetch_add(1, Ordering::Relaxed);
        let (sender, calls) = mpsc::channel(BATCHES_MAX);
        let dropped = Arc::<AtomicU64>::default();
        subscribers.push(Subscriber { number, filter, calls: sender, dropped: Arc::clone(&dropped) });
        self.open.store(subscribers.len(), Ordering::Relaxed);
        Some(Observer { tap: Arc::clone(self), number, calls, dropped })
    }

    /// Publishes a labeled batch's requests to the observers. Never blocks.
    pub fn publish(&self, agent_id: u32, rows: &Rows) {
        if !std::ptr::eq(rows.table(), &L7_FLOW_LOG) || !self.is_open() {
            return;
        }
        for subscriber in self.subscribers().iter() {
            let (calls, left) = subscriber.filter.pick(agent_id, rows);
            let mut dropped = left;
            if !calls.is_empty() {
                let count = calls.len() as u64;
                dropped += subscriber.calls.try_send(calls).map_or(count, |()| 0);
            }
            subscriber.dropped.fetch_add(dropped, Ordering::Relaxed);
        }
    }
}

impl Observer {
    /// The next requests, and how many were dropped since the previous call.
    pub async fn next(&mut self) -> Option<(Vec<TappedRequest>, u64)> {
        let calls = self.calls.recv().await?;
        Some((calls, self.dropped.swap(0, Ordering::Relaxed)))
    }
}

impl Drop for Observer {
    fn drop(&mut self) {
        let mut subscribers = self.tap.subscribers();
        subscribers.retain(|subscriber| subscriber.number != self.number);
        self.tap.open.store(subscribers.len(), Ordering::Relaxed);
    }
}

impl TapFilter {
    /// The matching requests in a block, and how many more matched beyond the limit.
    fn pick(&self, agent_id: u32, rows: &Rows) -> (Vec<TappedRequest>, u64) {
        let Self { agent_id: wanted, protocols, statuses } = self;
        if wanted.is_some_and(|wanted| wanted != agent_id) {
            return (vec![], 0);
        }
        let has = |list: &Option<Vec<u8>>, column: &str, row: usize| {
            list.as_ref().is_none_or(|list| list.contains(&number(rows, column, row)))
        };
        // A span describes a request that an agent has usually observed as well.
        let is_span = |row| number::<u8>(rows, "signal_source", row) == SignalSource::Otel as u8;
        let mut wanted = (0..rows.len())
            .filter(|row| !is_span(*row))
            .filter(|row| has(protocols, "l7_protocol", *row) && has(statuses, "response_status", *row));
        let picked = wanted.by_ref().take(REQUESTS_PER_BATCH_MAX).map(|row| call(agent_id, rows, row));
        let mut calls: Vec<TappedRequest> = picked.collect();
        // Consumers that deduplicate keep the first observation, so put process observations first: they
        // identify the process best.
        calls.sort_by_key(|call| {
            use ObservationPoint::{ClientProcess, ServerProcess};
            ![ClientProcess as u8, ServerProcess as u8].contains(&call.observation_point)
        });
        (calls, wanted.count() as u64)
    }
}

fn call(agent_id: u32, rows: &Rows, row: usize) -> TappedRequest {
    let text = |column: &str| match rows.column(column) {
        Some(ColumnData::Text(texts)) => shortened(texts.text(row), TEXT_BYTES_MAX).into_owned(),
        _ => String::new(),
    };
    let end = |side: &str, port: &str| TappedPeer {
        service_type: number(rows, &format!("auto_service_type{side}"), row),
        service_id: number(rows, &format!("auto_service_id{side}"), row),
        ip: match rows.column(&format!("ip{side}")) {
            Some(ColumnData::Ip(ips)) => ips[row],
            _ => [0; 16],
        },
        port: number(rows, port, row),
    };
    TappedRequest {
        agent_id,
        time: number(rows, "time", row),
        duration_us: number(rows, "response_duration", row),
        client: end("_0", "client_port"),
        server: end("_1", "server_port"),
        observation_point: number(rows, "observation_point", row),
        l7_protocol: number(rows, "l7_protocol", row),
        status: number(rows, "response_status", row),
        code: number(rows, "response_code", row),
        request_type_id: number(rows, "request_type_id", row),
        request_domain_id: number(rows, "request_domain_id", row),
        endpoint_id: number(rows, "endpoint_id", row),
        resource: text("request_resource"),
        exception: text("response_exception"),
        trace_id: text("trace_id"),
        attributes: match rows.column("attributes") {
            Some(ColumnData::Map(offsets, parts)) => {
                let entry = |at| parts.each_ref().map(|part| part.text(at).to_owned()).into();
                offsets.range(row).map(entry).collect()
            }
            _ => Vec::new(),
        },
        req_tcp_seq: number(rows, "req_tcp_seq", row),
        request_id: number(rows, "request_id", row),
    }
}

fn number<T: TryFrom<i64> + Default>(rows: &Rows, column: &str, row: usize) -> T {
    rows.column(column).and_then(|cells| T::try_from(cells.number(row)).ok()).unwrap_or_default()
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::labeler::{Input, Snapshot};
    use crate::local_state::Disk;
    use crate::metadata::dictionary::{Config, Dictionary, NodeId};
    use crate::runtime::rows::BatchId;

    /// Request rows, every second one of which failed.
    fn rows(count: u32) -> Rows {
        let dir = tempfile::tempdir().unwrap();
        let disk = Disk::open(dir.path()).unwrap();
        let names =
            Dictionary::open(disk, Config::new(NodeId::new(1).unwrap()), &Default::default()).unwrap();
        let column = |value: &dyn Fn(u64) -> u64| (0..count.into()).map(value).collect::<Vec<u64>>();
        // One is observed in its process.
        let point = |row| {
            if row == 5 { ObservationPoint::ClientProcess as u64 } else { ObservationPoint::Local as u64 }
        };
        let columns = metaflow_wire::Columns {
            strings: vec![String::new(), "\u{e9}".repeat(1_000)],
            addresses: vec![vec![10, 0, 0, 1]],
            elements: vec![],
            cells: L7_FLOW_LOG.cells([
                ("observation_point", column(&point)),
                ("response_status", column(&|row| 3 * (row % 2))),
                ("l7_protocol", column(&|_| 20)),
                ("request_resource", column(&|_| 1)),
            ]),
        };
        let id = BatchId { agent_id: 9 << 22 | 7, seq: 1 };
        let input = Input { snapshot: &Snapshot::default(), names: &names, id };
        input.label_columns(&L7_FLOW_LOG, count as usize, columns).unwrap()
    }

    #[tokio::test]
    async fn observer_gets_matching_requests_and_a_drop_count() {
        let tap = Arc::new(Tap::default());
        let rows = rows(2 * REQUESTS_PER_BATCH_MAX as u32 + 10);
        tap.publish(7, &rows);
        let filter = TapFilter { statuses: Some(vec![3]), agent_id: Some(7), ..TapFilter::default() };
        let mut observer = tap.observe(filter).unwrap();
        tap.publish(8, &rows);
        tap.publish(7, &rows);
        let (calls, dropped) = observer.next().await.unwrap();
        assert_eq!(
            (calls.len(), dropped),
            (REQUESTS_PER_BATCH_MAX, 5),
            "nothing from before, of others, or unwanted"
        );
        assert!(calls.iter().all(|call| call.agent_id == 7 && call.status == 3 && call.l7_protocol == 20));
        assert_eq!(calls[0].resource, format!("{}\u{2026}", "\u{e9}".repeat(126)), "cut and marked");
        let point = |at: usize| calls[at].observation_point;
        assert_eq!(
            (point(0), point(1)),
            (ObservationPoint::ClientProcess as u8, ObservationPoint::Local as u8),
            "process observations come first"
        );
        // Batches keep flowing even if nobody reads.
        for _ in 0..BATCHES_MAX + 3 {
            tap.publish(7, &rows);
        }
        let (_, dropped) = observer.next().await.unwrap();
        assert_eq!(dropped as usize, 5 * (BATCHES_MAX + 3) + 3 * REQUESTS_PER_BATCH_MAX);
    }

    #[test]
    fn observers_are_limited_and_the_last_closes_the_tap() {
        let tap = Arc::new(Tap::default());
        let observers: Vec<_> =
            (0..OBSERVERS_MAX).map(|_| tap.observe(TapFilter::default()).unwrap()).collect();
        assert!(tap.observe(TapFilter::default()).is_none() && tap.is_open());
        drop(observers);
        assert!(!tap.is_open());
        assert!(tap.observe(TapFilter::default()).is_some());
    }
}

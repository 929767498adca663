//! Per-thread and per-coroutine state: the current correlation ID and the most recently used sockets.

use std::collections::VecDeque;

use rustc_hash::FxHashMap;

use super::thread_pools::PoolThread;
use super::tls_plaintext::TlsSessionId;
use crate::ebpf::events::{IoDirection, Task};

/// At least this many recently used threads and coroutines are tracked, and at most twice as many.
const WORKERS_MAX: usize = 32_768;
/// Transfers tracked per worker. A TLS library call reads a header and a body, or writes once.
const RECENT_TRANSFERS: usize = 8;

/// Length of a TLS record header: type, version and length.
const RECORD_HEAD: u32 = 5;

/// Maximum number of HTTP/2 streams waiting for their connection to be identified.
pub(super) const DEFERRED_STREAMS_MAX: usize = 64;

/// Maximum number of streams waiting for a task to be spawned. For servers that spawn none, the queue would
/// otherwise grow without bound.
const UNSPAWNED_STREAMS_MAX: usize = 256;

/// A socket transfer.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub(super) struct SocketTransfer {
    pub(super) time: u64,
    pub(super) socket: u64,
    pub(super) is_out: bool,
    pub(super) tcp_seq: u32,
    pub(super) length: u32,
}

#[derive(Debug, Default)]
pub(super) struct Thread {
    /// Correlation ID of the most recent incoming request that is still pending, or 0 if none.
    pub(super) correlation_id: u64,
    /// The requests for which it has read data since its last write, in order. It continues with each in
    /// turn.
    pub(super) next: VecDeque<u64>,
    pub(super) has_written: bool,
    /// The socket with an incoming request whose response has not started, or 0 if none.
    pub(super) request_socket: u64,
    pub(super) pool: PoolThread,
    /// HTTP/2 streams whose connection is not known yet, with their correlation IDs.
    pub(super) deferred_streams: Vec<(u32, u64)>,
    /// The socket of the plaintext that it last read or wrote, or 0 if none. Another coroutine may do the
    /// encrypted transfers.
    pub(super) plaintext_socket: u64,
    /// For a coroutine, the socket of its last incoming request; 0 if it serves none.
    pub(super) served_socket: u64,
    /// Whether it received a request on a second socket before responding to the first.
    pub(super) serves_concurrently: bool,
    /// Whether it inherited its correlation ID from the task that spawned it.
    pub(super) inherits: bool,
    /// Streams whose headers it has read and for which it will spawn tasks.
    pub(super) unspawned_streams: VecDeque<u64>,
    /// Sessions of libraries such as rustls whose plaintext is held until the thread writes to a socket.
    pub(super) sending: Vec<TlsSessionId>,
    transfers: [SocketTransfer; RECENT_TRANSFERS],
    count: usize,
}

impl Thread {
    pub(super) fn touch(&mut self, touch: SocketTransfer) {
        self.transfers[self.count % RECENT_TRANSFERS] = touch;
        self.count += 1;
    }

    /// Records a read.
    pub(super) fn on_read(&mut self) {
        if std::mem::take(&mut self.has_written) {
            self.next.clear();
        }
    }

    /// Records that it has read a request, or a downstream response for that request.
    pub(super) fn has_read(&mut self, correlation_id: u64) {
        if self.next.len() < UNSPAWNED_STREAMS_MAX {
            self.next.push_back(correlation_id);
        }
    }

    pub(super) fn begin_stream(&mut self, correlation_id: u64) {
        if self.unspawned_streams.len() >= UNSPAWNED_STREAMS_MAX {
            self.unspawned_streams.pop_front();
        }
        self.unspawned_streams.push_back(correlation_id);
    }

    /// The transfers in this time range, oldest first.
    pub(super) fn between(&self, from: u64, to: u64) -> impl Iterator<Item = &SocketTransfer> {
        let first = self.count.saturating_sub(RECENT_TRANSFERS);
        (first..self.count)
            .map(|at| &self.transfers[at % RECENT_TRANSFERS])
            .filter(move |touch| (from..=to).contains(&touch.time))
    }

    pub(super) fn last(&self) -> Option<&SocketTransfer> {
        self.count.checked_sub(1).map(|at| &self.transfers[at % RECENT_TRANSFERS])
    }

    /// The most recent read.
    pub(super) fn last_read(&self) -> Option<&SocketTransfer> {
        let first = self.count.saturating_sub(RECENT_TRANSFERS);
        (first..self.count).rev().map(|at| &self.transfers[at % RECENT_TRANSFERS]).find(|touch| !touch.is_out)
    }

    /// Finds the transfer that carried the plaintext returned by a TLS library. For sent data, this is the
    /// call's first transfer. For received data, the call may first have done a handshake or read other
    /// records, so it is the last record's header if headers are read separately, and otherwise the first
    /// transfer.
    pub(super) fn carrier(&self, from: u64, to: u64, way: IoDirection) -> Option<SocketTransfer> {
        let is_out = way == IoDirection::Out;
        let mut fitting = self.between(from, to).filter(|touch| touch.is_out == is_out);
        let first = fitting.next();
        let head = first.into_iter().chain(fitting).filter(|touch| !is_out && touch.length == RECORD_HEAD);
        head.last().or(first).or_else(|| self.between(from, to).next()).copied()
    }
}

/// Identifies a coroutine within a process, or a thread on the host.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash)]
enum Worker {
    Thread(u32),
    Coroutine { pid: u32, number: u64 },
}

impl Worker {
    fn of(Task { pid, thread, coroutine }: Task) -> Self {
        match coroutine {
            0 => Self::Thread(thread),
            number => Self::Coroutine { pid, number },
        }
    }
}

#[derive(Debug, Default)]
pub(super) struct Threads {
    workers: RecentMap<Worker, Thread>,
    /// Correlation IDs that a coroutine has left for another, keyed by process and address.
    handovers: RecentMap<(u32, u64), u64>,
}

impl Threads {
    pub(super) fn at(&mut self, task: Task) -> &mut Thread {
        self.workers.at(Worker::of(task))
    }

    /// Records that a request that a thread read from a socket is getting its response, or never will.
    pub(super) fn clear_request_socket(&mut self, thread: u32, socket: u64) {
        let worker = Worker::Thread(thread);
        if self.workers.get(&worker).is_some_and(|thread| thread.request_socket == socket) {
            self.workers.at(worker).request_socket = 0;
        }
    }

    pub(super) fn remove(&mut self, task: Task) {
        self.workers.remove(&Worker::of(Task { coroutine: 0, ..task }));
    }

    /// Makes a new coroutine inherit its creator's correlation ID.
    pub(super) fn spawn(&mut self, task: Task, child: u64) {
        let correlation_id = self.workers.get(&Worker::of(task)).map_or(0, |parent| parent.correlation_id);
        // Most coroutines are not spawned for a request and need no entry.
        if correlation_id != 0 {
            self.at(Task { coroutine: child, ..task }).correlation_id = correlation_id;
        }
    }

    pub(super) fn hand_over(&mut self, task: Task, address: u64) {
        let correlation_id = self.workers.get(&Worker::of(task)).map_or(0, |worker| worker.correlation_id);
        *self.handovers.at((task.pid, address)) = correlation_id;
    }

    /// Replaces a coroutine's correlation ID with the one that was handed over.
    pub(super) fn take_over(&mut self, task: Task, address: u64) -> u64 {
        let correlation_id = self.handovers.get(&(task.pid, address)).copied().unwrap_or(0);
        self.at(task).correlation_id = correlation_id;
        correlation_id
    }
}

/// A bounded map that evicts the least recently used half of its entries at a time.
#[derive(Debug)]
pub(super) struct RecentMap<K, V> {
    young: FxHashMap<K, V>,
    old: FxHashMap<K, V>,
}

impl<K, V> Default for RecentMap<K, V> {
    fn default() -> Self {
        Self { young: FxHashMap::default(), old: FxHashMap::default() }
    }
}

impl<K: Copy + Eq + std::hash::Hash, V: Default> RecentMap<K, V> {
    pub(super) fn at(&mut self, key: K) -> &mut V {
        if self.young.len() >= WORKERS_MAX && !self.young.contains_key(&key) {
            self.old = std::mem::take(&mut self.young);
        }
        let Self { young, old } = self;
        young.entry(key).or_insert_with(|| old.remove(&key).unwrap_or_default())
    }

    /// Returns an entry and marks it as recently used.
    pub(super) fn touch(&mut self, key: &K) -> Option<&V> {
        if self.get(key).is_some() { Some(self.at(*key)) } else { None }
    }

    pub(super) fn get(&self, key: &K) -> Option<&V> {
        self.young.get(key).or_else(|| self.old.get(key))
    }

    pub(super) fn remove(&mut self, key: &K) -> Option<V> {
        self.young.remove(key).or_else(|| self.old.remove(key))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn plaintext_is_matched_with_the_last_record_header_read() {
        let carrier = |lengths: &[(bool, u32)], way| {
            let mut thread = Thread::default();
            for (at, (is_out, length)) in lengths.iter().enumerate() {
                let (time, tcp_seq) = (at as u64, at as u32);
                thread.touch(SocketTransfer { time, socket: 1, is_out: *is_out, tcp_seq, length: *length });
            }
            thread.carrier(0, 100, way).map(|touch| touch.tcp_seq)
        };
        // A handshake, followed by the request in two parts.
        let on_read = [
            (false, 5),
            (false, 300),
            (true, 900),
            (false, 5),
            (false, 60),
            (false, 5),
            (false, 80),
            (false, 9),
        ];
        assert_eq!(carrier(&on_read, IoDirection::In), Some(5));
        // Many records in one read, then the rest of the last one.
        assert_eq!(carrier(&[(false, 4_000), (false, 100)], IoDirection::In), Some(0));
        assert_eq!(carrier(&[(true, 5), (true, 16_000)], IoDirection::Out), Some(0));
        assert_eq!(carrier(&[(true, 5)], IoDirection::In), Some(0));
        assert_eq!(carrier(&[], IoDirection::In), None);
    }

    #[test]
    fn active_worker_is_not_evicted_by_short_lived_ones() {
        let mut threads = Threads::default();
        let task = |coroutine| Task { pid: 1, thread: 1, coroutine };
        threads.at(task(1)).correlation_id = 7;
        for coroutine in 2..10 * WORKERS_MAX as u64 {
            threads.at(task(coroutine)).correlation_id = coroutine;
            assert!(coroutine % 1_000 != 0 || threads.at(task(1)).correlation_id == 7);
        }
        assert!(threads.workers.young.len() + threads.workers.old.len() <= 2 * WORKERS_MAX);
    }
}

//! Per-thread and per-coroutine state: the request that each is working on.

use std::collections::VecDeque;

use super::links::Link;
use super::responders::Responder;
use super::thread_pools::PoolThread;
use crate::ebpf::events::Task;
use crate::ebpf::recent_map::{RecentMap, Worker};

/// Maximum number of streams waiting for their connection to be identified.
pub(super) const DEFERRED_STREAMS_MAX: usize = 64;

/// Maximum number of streams waiting for a task to be spawned. For servers that spawn none, the queue would
/// otherwise grow without bound.
const UNSPAWNED_STREAMS_MAX: usize = 256;

/// How far a goroutine can be trusted to work for the request whose ID it carries. Channels are not observed,
/// so one that a handler spawns may be a pool's worker, which goes on to the jobs of other requests.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub(super) enum Role {
    #[default]
    Handler,
    /// Reads the streams of a connection, and spawns their handlers.
    Dispatcher,
    /// Spawned by a handler. Its first call is what it was spawned for.
    Helper { has_called: bool },
    /// A helper after its first call, or a goroutine that a helper spawned. Its links are heuristic.
    PossibleWorker,
}

#[derive(Debug, Default)]
pub(super) struct Thread {
    /// Correlation ID of the most recent incoming request that is still pending, or 0 if none.
    pub(super) correlation_id: u64,
    /// The requests for which it has read data since its last write, in order. It continues with each in
    /// turn.
    pub(super) next: VecDeque<u64>,
    pub(super) has_written: bool,
    /// When it last read from a socket, in monotonic nanoseconds.
    pub(super) read_at: u64,
    /// The socket with an incoming request whose response has not started, or 0 if none.
    pub(super) request_socket: u64,
    /// The correlation ID of that request.
    pub(super) request: u64,
    /// Whether it has worked on several requests at once, or shared one with another thread.
    pub(super) is_shared: bool,
    pub(super) pool: PoolThread,
    pub(super) responder: Responder,
    /// Streams whose connection is not known yet, with their links.
    pub(super) deferred_streams: Vec<(u32, Link)>,
    /// For a coroutine, the socket of its last incoming request; 0 if it serves none.
    pub(super) served_socket: u64,
    /// Whether it received a request on a second socket before responding to the first.
    pub(super) serves_concurrently: bool,
    /// Whether it inherited its correlation ID from the task that spawned it.
    pub(super) inherits: bool,
    pub(super) role: Role,
    /// Streams whose headers it has read and for which it will spawn tasks.
    pub(super) unspawned_streams: VecDeque<u64>,
}

impl Thread {
    /// The request that it has to respond to, if it serves each from start to end before the next.
    pub(super) fn own_request(&self) -> Option<u64> {
        (self.request_socket != 0 && !self.is_shared).then_some(self.request)
    }

    /// Records a read.
    pub(super) fn on_read(&mut self, time: u64) {
        self.read_at = time;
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

    /// Records that it begins an outgoing request, or hands one over.
    pub(super) fn on_call(&mut self) {
        if let Role::Helper { has_called } = self.role {
            self.role = if has_called { Role::PossibleWorker } else { Role::Helper { has_called: true } };
        }
    }

    pub(super) fn begin_stream(&mut self, correlation_id: u64) {
        if self.unspawned_streams.len() >= UNSPAWNED_STREAMS_MAX {
            self.unspawned_streams.pop_front();
        }
        self.unspawned_streams.push_back(correlation_id);
    }
}

#[derive(Debug, Default)]
pub(super) struct Threads {
    workers: RecentMap<Worker, Thread>,
    /// Correlation IDs that a coroutine has left for another, with its role, keyed by process and address.
    handovers: RecentMap<(u32, u64), (u64, Role)>,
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
        self.workers.remove(&Worker::Thread(task.thread));
    }

    pub(super) fn expire_coroutines(&mut self, keep: impl Fn(&Worker) -> bool) {
        self.workers.expire(|worker, _| matches!(worker, Worker::Thread(_)) || keep(worker));
    }

    /// Makes a new coroutine inherit its creator's correlation ID.
    pub(super) fn spawn(&mut self, task: Task, child: u64) {
        let parent = self.workers.get(&Worker::of(task)).map(|parent| (parent.correlation_id, parent.role));
        // Most coroutines are not spawned for a request and need no entry.
        let Some((correlation_id @ 1.., role)) = parent else { return };
        let child = self.at(Task { coroutine: child, ..task });
        child.correlation_id = correlation_id;
        child.role = match role {
            Role::Dispatcher => Role::Handler,
            Role::Handler => Role::Helper { has_called: false },
            // A worker may run each job in a new goroutine, as the HTTP/2 client does with each call.
            Role::Helper { .. } | Role::PossibleWorker => Role::PossibleWorker,
        };
    }

    pub(super) fn hand_over(&mut self, task: Task, address: u64) {
        let worker = self.at(task);
        worker.on_call();
        let handover = (worker.correlation_id, worker.role);
        *self.handovers.at((task.pid, address)) = handover;
    }

    /// Replaces a coroutine's correlation ID with the one that was handed over, and returns it as a link.
    pub(super) fn take_over(&mut self, task: Task, address: u64) -> Link {
        let (correlation_id, role) = self.handovers.get(&(task.pid, address)).copied().unwrap_or_default();
        let worker = self.at(task);
        worker.correlation_id = correlation_id;
        let is_heuristic = role == Role::PossibleWorker;
        worker.role = if is_heuristic { role } else { Role::Handler };
        Link { correlation_id, is_heuristic, is_low_confidence: false }
    }
}

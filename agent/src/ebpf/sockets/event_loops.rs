//! Detects processes that serve several requests on one thread: event loops (nginx, Node.js) and coroutines
//! that the probes cannot distinguish (tokio without symbols).
//!
//! There are three signs: a thread receives a request on a second connection before responding to the first,
//! the response is sent by a different thread than the one that read the request, or responses on one
//! connection overlap. From then on, until the process exits or calls exec, its links are heuristic.
//!
//! Heuristic links are reported only above a confidence threshold. While only one request is pending, it must
//! be the cause. While several are, the process must have shown that it acts immediately on what it reads:
//! when it responds to a request, its last read must have been for that request. Programs that wait for
//! timers, files or other threads in between fail this test, and their outgoing requests stay unlinked.
//!
//! * An outgoing request is linked to whatever its thread last read before sending it.
//! * The first request on a new connection is linked to whatever the thread last read before it started
//!   connecting. A proxy connects as soon as it has read a request, and writes once the connection is
//!   established.
//! * If several requests and responses were read before anything was written, the process is assumed to act
//!   on each of them once, in order.
//! * If work moves between threads, the thread is no guide. The process is then assumed to act on its
//!   requests in the order in which it read them.

use std::collections::VecDeque;

use metaflow_schema::enums::{L7Protocol, ObservationPoint};
use rustc_hash::FxHashMap;

use super::socket::Socket;
use super::threads::Thread;
use super::{Key, ProcessRequest, Sockets};
use crate::ebpf::events::{IoDirection, Task};

/// Maximum number of tracked connection attempts.
const CONNECTING_MAX: usize = 16_384;
/// Maximum number of tracked processes.
const LOOPS_MAX: usize = 16_384;
/// Maximum number of pending requests per process.
const OPEN_MAX: usize = 4_096;
/// Confirmations needed before heuristic links are reported. A contradiction subtracts the same amount.
const CONFIDENCE_THRESHOLD: u8 = 4;
const CONFIDENCE_MAX: u8 = 8 * CONFIDENCE_THRESHOLD;

/// A connection being established: its process and the correlation ID that it is for (0 if none).
#[derive(Debug, Clone, Copy)]
pub(super) struct Connecting {
    pub(super) pid: u32,
    pub(super) correlation_id: u64,
}

/// State of one event loop process.
#[derive(Debug, Default)]
pub(super) struct EventLoop {
    /// Pending requests, and whether each has caused outgoing requests.
    open: FxHashMap<u64, bool>,
    /// Recent accuracy of the heuristic: confirmations minus the more heavily weighted contradictions.
    confidence: u8,
    /// Set once work has been seen to move between threads: the pending requests in the order in which they
    /// became ready, by having the request or a downstream response read.
    moving: Option<VecDeque<u64>>,
}

impl EventLoop {
    /// Records an incoming request.
    pub(super) fn on_request(&mut self, correlation_id: u64) {
        if self.open.len() >= OPEN_MAX {
            self.open.clear();
            self.moving.iter_mut().for_each(VecDeque::clear);
        }
        self.open.insert(correlation_id, false);
        if let Some(ready) = &mut self.moving {
            ready.push_back(correlation_id);
        }
    }

    /// Records that a request got its response or never will.
    pub(super) fn on_request_done(&mut self, correlation_id: u64) {
        self.open.remove(&correlation_id);
        if let Some(ready) = &mut self.moving {
            ready.retain(|known| *known != correlation_id);
        }
    }

    /// Returns the request that a thread continues with when it starts something. Completed requests are
    /// skipped, because each would shift all later ones by one.
    fn next(&mut self, thread: &mut Thread) -> u64 {
        let Self { open, moving, .. } = self;
        let ready = moving.as_mut().unwrap_or(&mut thread.next);
        let next =
            std::iter::from_fn(|| ready.pop_front()).find(|correlation_id| open.contains_key(correlation_id));
        thread.correlation_id = next.unwrap_or(thread.correlation_id);
        thread.correlation_id
    }

    /// Sets a thread's correlation ID when it sends to a server. `begins` is whether a new request starts.
    pub(super) fn choose(&mut self, thread: &mut Thread, socket: &mut Socket, begins: bool) {
        if !begins {
            return;
        }
        // The first write happens once the connection is established, by which time the thread has read other
        // data.
        let begun_for = if socket.has_sent { 0 } else { std::mem::take(&mut socket.opened_for) };
        thread.correlation_id = if begun_for == 0 { self.next(thread) } else { begun_for };
        socket.correlation_id = thread.correlation_id;
        socket.is_low_confidence = self.open.len() > 1 && self.confidence < CONFIDENCE_THRESHOLD;
        if let Some(has_downstream) = self.open.get_mut(&socket.correlation_id) {
            *has_downstream = true;
        }
    }

    /// Scores the heuristic when the process starts responding to a request. `last_read` is the request for
    /// which the thread last read something. If the two differ, the process does not act immediately on what
    /// it reads.
    pub(super) fn on_response_start(&mut self, correlation_id: u64, last_read: u64) {
        let first = self.moving.as_ref().map(|ready| ready.front().copied().unwrap_or(0));
        if first.unwrap_or(last_read) != correlation_id {
            self.confidence = self.confidence.saturating_sub(CONFIDENCE_THRESHOLD);
        } else if self.open.get(&correlation_id) == Some(&true) {
            self.confidence = CONFIDENCE_MAX.min(self.confidence + 1);
        }
    }

    /// Handles the completion of an incoming request or of a downstream request that it caused.
    pub(super) fn on_completed(&mut self, call: &ProcessRequest) {
        let correlation_id = call.inferred_correlation_id;
        if call.point == ObservationPoint::ServerProcess {
            self.on_request_done(correlation_id);
        } else if let Some(ready) = &mut self.moving
            && self.open.contains_key(&correlation_id)
        {
            ready.push_back(correlation_id);
        }
    }
}

impl Sockets {
    /// Records the correlation ID of a new connection, which is that of its thread.
    pub(super) fn connecting(&mut self, socket: u64, task: Task) {
        let thread = self.threads.at(task);
        thread.has_written = true;
        let correlation_id = match self.loops.get_mut(&task.pid).filter(|_| task.coroutine == 0) {
            Some(known) => known.next(thread),
            None => thread.correlation_id,
        };
        if self.connecting.len() >= CONNECTING_MAX {
            self.connecting.clear();
        }
        self.connecting.insert(socket, Connecting { pid: task.pid, correlation_id });
    }

    /// Handles a change of direction on a socket, and checks whether it shows that the process serves several
    /// requests on one thread.
    pub(super) fn on_turn(&mut self, key: Key, task: Task, way: IoDirection) {
        // Distinguishable coroutines need no heuristics.
        if task.coroutine != 0 {
            return;
        }
        let Some(socket) = self.sockets.get_mut(&key) else { return };
        if socket.protocol() == L7Protocol::Unknown || key.peer.is_some() {
            return;
        }
        let is_client = socket.is_client_now();
        if is_client == (way == IoDirection::Out) {
            socket.request_thread = task.thread;
            let thread = self.threads.at(task);
            let on_request =
                if is_client { 0 } else { std::mem::replace(&mut thread.request_socket, key.socket) };
            if on_request != 0 && on_request != key.socket {
                self.mark_event_loop(task.pid, false);
            }
        } else {
            let asker = socket.request_thread;
            self.threads.clear_request_socket(asker, key.socket);
            if asker != 0 && asker != task.thread {
                self.mark_event_loop(task.pid, true);
            }
        }
    }

    /// Marks a process as an event loop if one of its threads has read several requests at once.
    pub(super) fn detect_batched_reads(&mut self, task: Task) {
        let several = self.threads.at(task).next.len() > 1;
        if several && task.coroutine == 0 && !self.loops.contains_key(&task.pid) {
            self.mark_event_loop(task.pid, false);
            let Self { loops, threads, .. } = self;
            let traces = threads.at(task).next.iter();
            traces.for_each(|correlation_id| loops.entry(task.pid).or_default().on_request(*correlation_id));
        }
    }

    /// Marks a process as an event loop. `moves` is whether its work moves between threads.
    pub(super) fn mark_event_loop(&mut self, pid: u32, moves: bool) {
        if self.loops.len() >= LOOPS_MAX && !self.loops.contains_key(&pid) {
            self.loops.clear();
        }
        let known = self.loops.entry(pid).or_insert_with(|| {
            let mut known = EventLoop::default();
            for (_, socket) in self.sockets.iter_mut() {
                let is_open = socket.parser.as_ref().is_some_and(|conversation| conversation.is_open());
                if socket.pid == pid && is_open && !socket.is_client_now() {
                    known.on_request(socket.correlation_id);
                }
            }
            known
        });
        if moves {
            known.moving.get_or_insert_default();
        }
    }
}

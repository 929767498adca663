//! Detects processes that serve several requests on one thread: event loops (nginx, Node.js) and coroutines
//! that the probes cannot distinguish (tokio without symbols).
//!
//! There are three signs: a thread receives a request on a second connection before responding to the first,
//! the response is sent by a different thread than the one that read the request, or responses on one
//! connection overlap. From then on, until the process exits or calls exec, its links are heuristic.
//! Where `responders` finds a link, the rest of this module does not apply.
//!
//! Heuristic links are reported only above a confidence threshold. While only one request is pending, it must
//! be the cause. While several are, the process must have shown that it acts immediately on what it reads:
//! when it responds to a request, its last read must have been for that request. Programs that wait for
//! timers, files or other threads in between fail this test, and their outgoing requests stay unlinked. Under
//! light load they also pass it by chance, so a response that was slow to follow the read counts for little,
//! and for nothing if no other request was pending.
//!
//! A response that fails the test also retracts the uncertain links of the two requests that were confused.
//!
//! * An outgoing request is linked to whatever its thread last read before sending it.
//! * The first request on a new connection is linked to whatever the thread last read before it started
//!   connecting. A proxy connects as soon as it has read a request, and writes once the connection is
//!   established.
//! * If several requests and responses were read before anything was written, the process is assumed to act
//!   on each of them once, in order.
//! * If work moves between threads, the thread is no guide. An outgoing request is then linked only while
//!   one request is pending.

use rustc_hash::FxHashMap;

use super::links::SocketLinks;
use super::threads::Thread;
use crate::ebpf::events::Task;

/// Maximum number of tracked processes.
const LOOPS_MAX: usize = 16_384;
/// Maximum number of pending requests per process.
const OPEN_MAX: usize = 4_096;
/// Confidence needed before heuristic links are reported. A contradiction subtracts the same amount.
const CONFIDENCE_THRESHOLD: i16 = 16;
const CONFIDENCE_MAX: i16 = 8 * CONFIDENCE_THRESHOLD;
/// Below zero, so that a program that usually fails the test cannot pass it with a lucky streak.
const CONFIDENCE_MIN: i16 = -4 * CONFIDENCE_THRESHOLD;
/// A response this soon after a read is unlikely to have waited for anything else. It adds `PROMPT_WEIGHT`.
const PROMPT_NS: u64 = 2_000_000;
const PROMPT_WEIGHT: i16 = 4;

/// Evidence that a process serves several requests on one thread.
#[derive(Debug, Clone, Copy)]
pub(crate) enum Evidence {
    /// A request arrived before the response to an earlier one was complete.
    Overlap { pid: u32 },
    /// This thread read several requests at once.
    BatchedReads(Task),
    /// A request and its response were handled by different threads.
    ThreadChange { pid: u32 },
}

impl Evidence {
    pub(crate) fn pid(self) -> u32 {
        match self {
            Self::Overlap { pid } | Self::ThreadChange { pid } | Self::BatchedReads(Task { pid, .. }) => pid,
        }
    }
}

/// The processes that serve several requests on one thread.
#[derive(Debug, Default)]
pub(super) struct EventLoops(FxHashMap<u32, EventLoop>);

impl EventLoops {
    pub(super) fn contains(&self, pid: u32) -> bool {
        self.0.contains_key(&pid)
    }

    pub(super) fn of_process(&mut self, pid: u32) -> Option<&mut EventLoop> {
        self.0.get_mut(&pid)
    }

    /// The event loop that a task runs in. Distinguishable coroutines need no heuristics.
    pub(super) fn of_task(&mut self, task: Task) -> Option<&mut EventLoop> {
        self.of_process(task.pid).filter(|_| task.coroutine == 0)
    }

    /// Marks a process as an event loop. Its `pending` requests are read only if it was not one before.
    pub(super) fn insert(&mut self, pid: u32, pending: impl Iterator<Item = u64>) -> &mut EventLoop {
        if self.0.len() >= LOOPS_MAX && !self.contains(pid) {
            self.0.clear();
        }
        self.0.entry(pid).or_insert_with(|| {
            let mut event_loop = EventLoop::default();
            pending.for_each(|correlation_id| event_loop.on_request(correlation_id));
            event_loop
        })
    }

    pub(super) fn remove(&mut self, pid: u32) {
        self.0.remove(&pid);
    }
}

/// The outgoing requests that have been attributed to a pending one.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
enum Calls {
    None,
    /// No other request was pending.
    Certain,
    Guessed,
    /// Guessed, and the process has since acted against the guess.
    Refuted,
}

/// State of one event loop process.
#[derive(Debug, Default)]
pub(super) struct EventLoop {
    /// Pending requests.
    open: FxHashMap<u64, Calls>,
    /// Recent accuracy of the heuristic: confirmations minus the more heavily weighted contradictions.
    confidence: i16,
    /// Whether work has been seen to move between threads.
    is_moving: bool,
}

impl EventLoop {
    /// Records an incoming request.
    pub(super) fn on_request(&mut self, correlation_id: u64) {
        if self.open.len() >= OPEN_MAX {
            self.open.clear();
        }
        self.open.insert(correlation_id, Calls::None);
    }

    /// Records that the process moves work between threads.
    pub(super) fn on_thread_change(&mut self) {
        self.is_moving = true;
    }

    pub(super) fn is_moving(&self) -> bool {
        self.is_moving
    }

    /// Records that a request got its response or never will.
    pub(super) fn on_request_done(&mut self, correlation_id: u64) {
        self.open.remove(&correlation_id);
    }

    /// Returns the request that a thread continues with when it starts something. Completed requests are
    /// skipped, because each would shift all later ones by one.
    pub(super) fn next(&mut self, thread: &mut Thread) -> u64 {
        if self.is_moving {
            return self.open.keys().next().copied().filter(|_| self.open.len() == 1).unwrap_or(0);
        }
        let next =
            std::iter::from_fn(|| thread.next.pop_front()).find(|request| self.open.contains_key(request));
        thread.correlation_id = next.unwrap_or(thread.correlation_id);
        thread.correlation_id
    }

    /// Sets a thread's correlation ID when it sends to a server. `begins` is whether a new request starts.
    pub(super) fn choose(&mut self, thread: &mut Thread, socket: &mut SocketLinks, begins: bool) {
        if !begins {
            return;
        }
        // The first write happens once the connection is established, by which time the thread has read other
        // data.
        let begun_for = if socket.has_sent { 0 } else { std::mem::take(&mut socket.opened_for) };
        thread.correlation_id = if begun_for == 0 { self.next(thread) } else { begun_for };
        socket.link.correlation_id = thread.correlation_id;
        socket.link.is_low_confidence =
            self.open.len() > 1 && (self.is_moving || self.confidence < CONFIDENCE_THRESHOLD);
        let certainty = if self.open.len() > 1 { Calls::Guessed } else { Calls::Certain };
        if let Some(calls) = self.open.get_mut(&socket.link.correlation_id) {
            *calls = certainty.max(*calls);
        }
    }

    /// Whether a pending request must not be linked to the calls that were attributed to it.
    pub(super) fn is_refuted(&self, correlation_id: u64) -> bool {
        self.open.get(&correlation_id) == Some(&Calls::Refuted)
    }

    /// Scores the heuristic when a thread starts responding to a request at `time`. If its last read was for
    /// another request, the process does not act immediately on what it reads.
    pub(super) fn on_response_start(&mut self, correlation_id: u64, thread: &Thread, time: u64) {
        if thread.correlation_id != correlation_id {
            self.confidence = CONFIDENCE_MIN.max(self.confidence - CONFIDENCE_THRESHOLD);
            for request in [correlation_id, thread.correlation_id] {
                if let Some(calls @ Calls::Guessed) = self.open.get_mut(&request) {
                    *calls = Calls::Refuted;
                }
            }
        } else if self.open.get(&correlation_id).is_some_and(|calls| *calls != Calls::None) {
            let is_prompt = time.saturating_sub(thread.read_at) <= PROMPT_NS;
            let weight = if is_prompt { PROMPT_WEIGHT } else { i16::from(self.open.len() > 1) };
            self.confidence = CONFIDENCE_MAX.min(self.confidence + weight);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Scores runs of responses to request 1: how many, the request last read, how many were pending, and the
    /// delay after the read. Returns whether a link is then reported while two requests are pending.
    fn is_trusted_after(runs: &[(usize, u64, u64, u64)]) -> bool {
        let mut event_loop = EventLoop::default();
        for &(count, correlation_id, pending, delay) in runs {
            event_loop.open = (1..=pending).map(|request| (request, Calls::Guessed)).collect();
            let thread = Thread { correlation_id, ..Thread::default() };
            (0..count).for_each(|_| event_loop.on_response_start(1, &thread, delay));
        }
        event_loop.on_request(2);
        let mut socket = SocketLinks::default();
        event_loop.choose(&mut Thread::default(), &mut socket, true);
        !socket.link.is_low_confidence
    }

    #[test]
    fn a_lucky_streak_does_not_outweigh_many_contradictions() {
        assert!(is_trusted_after(&[(4, 1, 2, 0)]));
        assert!(!is_trusted_after(&[(100, 2, 2, 0), (10, 1, 2, 0)]));
        assert!(is_trusted_after(&[(100, 2, 2, 0), (20, 1, 2, 0)]));
    }

    #[test]
    fn slow_responses_are_weak_evidence() {
        let slow = 10 * PROMPT_NS;
        assert!(!is_trusted_after(&[(1_000, 1, 1, slow)]), "a timer passes when nothing else is pending");
        assert!(!is_trusted_after(&[(10, 1, 2, slow)]));
        assert!(is_trusted_after(&[(16, 1, 2, slow)]), "a program that computes for long is still linked");
    }
}

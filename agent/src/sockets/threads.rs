//! What each thread and coroutine is doing: the request that it works for, and the sockets that it used last.

use std::collections::VecDeque;

use rustc_hash::FxHashMap;

use super::thread_pools::PoolThread;
use super::tls_plaintext::Name;
use crate::events::{Task, Way};

/// This many of the threads and coroutines used last are always remembered, and at most twice as many.
const WORKERS_MAX: usize = 32_768;
/// Transfers to remember of each worker. A call into a TLS library reads a header and a body, or writes once.
const TOUCHES: usize = 8;

/// Bytes of a TLS record's head: type, version and length.
const RECORD_HEAD: u32 = 5;

/// Most HTTP/2 streams that may wait until their connection is known.
pub(super) const EARLY_MAX: usize = 64;

/// Most streams that may wait until a task is begun for them. Servers that begin none would fill this without
/// end.
const BEGUN_MAX: usize = 256;

/// A transfer through a socket.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub(super) struct Touch {
    pub(super) time: u64,
    pub(super) socket: u64,
    pub(super) is_out: bool,
    pub(super) tcp_seq: u32,
    pub(super) length: u32,
}

#[derive(Debug, Default)]
pub(super) struct Thread {
    /// The request that came in last and is not answered; 0: none.
    pub(super) trace: u64,
    /// The requests for which it has read something since it last wrote, in order: it goes on with each.
    pub(super) next: VecDeque<u64>,
    pub(super) has_written: bool,
    /// The socket on which a request came that nobody has begun to answer; 0: none.
    pub(super) asked: u64,
    pub(super) pool: PoolThread,
    /// HTTP/2 streams whose connection is not known yet, with the numbers of their requests.
    pub(super) early: Vec<(u32, u64)>,
    /// The socket of the plain text that it read or wrote last. Another coroutine may do the encrypted
    /// transfers. 0: none.
    pub(super) plain: u64,
    /// For a coroutine: the socket on which its last request came; 0: it serves nobody.
    pub(super) served: u64,
    /// Whether it got a request on a second socket before it had answered the first.
    pub(super) shares: bool,
    /// Whether it works for the request that the task which began it worked for then.
    pub(super) inherits: bool,
    /// Streams whose headers it read, and for which it will begin tasks.
    pub(super) begun: VecDeque<u64>,
    /// Sessions of libraries such as rustls, with plain text that waits for the thread to write to a socket.
    pub(super) sending: Vec<Name>,
    touches: [Touch; TOUCHES],
    count: usize,
}

impl Thread {
    pub(super) fn touch(&mut self, touch: Touch) {
        self.touches[self.count % TOUCHES] = touch;
        self.count += 1;
    }

    /// It reads something.
    pub(super) fn reads(&mut self) {
        if std::mem::take(&mut self.has_written) {
            self.next.clear();
        }
    }

    /// It has read a request, or the answer to something that was asked for it.
    pub(super) fn has_read(&mut self, trace: u64) {
        if self.next.len() < BEGUN_MAX {
            self.next.push_back(trace);
        }
    }

    pub(super) fn begin_stream(&mut self, trace: u64) {
        if self.begun.len() >= BEGUN_MAX {
            self.begun.pop_front();
        }
        self.begun.push_back(trace);
    }

    /// The transfers within this time, oldest first.
    pub(super) fn between(&self, from: u64, to: u64) -> impl Iterator<Item = &Touch> {
        let first = self.count.saturating_sub(TOUCHES);
        (first..self.count)
            .map(|at| &self.touches[at % TOUCHES])
            .filter(move |touch| (from..=to).contains(&touch.time))
    }

    pub(super) fn last(&self) -> Option<&Touch> {
        self.count.checked_sub(1).map(|at| &self.touches[at % TOUCHES])
    }

    /// The last transfer that read.
    pub(super) fn last_read(&self) -> Option<&Touch> {
        let first = self.count.saturating_sub(TOUCHES);
        (first..self.count).rev().map(|at| &self.touches[at % TOUCHES]).find(|touch| !touch.is_out)
    }

    /// The transfer that carried the plain text which a TLS library returned. For sent text it is the first
    /// of the call. For received text, the same call may have done a handshake or read other records before,
    /// so it is the head of the last record if heads are read by themselves, else the first transfer.
    pub(super) fn carrier(&self, from: u64, to: u64, way: Way) -> Option<Touch> {
        let is_out = way == Way::Out;
        let mut fitting = self.between(from, to).filter(|touch| touch.is_out == is_out);
        let first = fitting.next();
        let head = first.into_iter().chain(fitting).filter(|touch| !is_out && touch.length == RECORD_HEAD);
        head.last().or(first).or_else(|| self.between(from, to).next()).copied()
    }
}

/// A coroutine of a process, or a thread of the host.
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
    workers: Recent<Worker, Thread>,
    /// Requests that a coroutine left at an address of its process for another coroutine.
    places: Recent<(u32, u64), u64>,
}

impl Threads {
    pub(super) fn at(&mut self, task: Task) -> &mut Thread {
        self.workers.at(Worker::of(task))
    }

    /// A request that a thread read from a socket is being answered, or never will be.
    pub(super) fn answered(&mut self, thread: u32, socket: u64) {
        let worker = Worker::Thread(thread);
        if self.workers.get(&worker).is_some_and(|thread| thread.asked == socket) {
            self.workers.at(worker).asked = 0;
        }
    }

    pub(super) fn remove(&mut self, task: Task) {
        self.workers.remove(&Worker::of(Task { coroutine: 0, ..task }));
    }

    /// A coroutine that is begun while its creator works for a request works for it, too.
    pub(super) fn spawn(&mut self, task: Task, child: u64) {
        let trace = self.workers.get(&Worker::of(task)).map_or(0, |parent| parent.trace);
        // Most coroutines are begun for no request, and need no entry.
        if trace != 0 {
            self.at(Task { coroutine: child, ..task }).trace = trace;
        }
    }

    pub(super) fn hand_over(&mut self, task: Task, place: u64) {
        let trace = self.workers.get(&Worker::of(task)).map_or(0, |worker| worker.trace);
        *self.places.at((task.pid, place)) = trace;
    }

    /// The coroutine that takes over works for what was handed over, and for nothing else.
    pub(super) fn take_over(&mut self, task: Task, place: u64) -> u64 {
        let trace = self.places.get(&(task.pid, place)).copied().unwrap_or(0);
        self.at(task).trace = trace;
        trace
    }
}

/// A map of limited size that forgets the entries used longest ago, half of them at a time.
#[derive(Debug)]
pub(super) struct Recent<K, V> {
    young: FxHashMap<K, V>,
    old: FxHashMap<K, V>,
}

impl<K, V> Default for Recent<K, V> {
    fn default() -> Self {
        Self { young: FxHashMap::default(), old: FxHashMap::default() }
    }
}

impl<K: Copy + Eq + std::hash::Hash, V: Default> Recent<K, V> {
    pub(super) fn at(&mut self, key: K) -> &mut V {
        if self.young.len() >= WORKERS_MAX && !self.young.contains_key(&key) {
            self.old = std::mem::take(&mut self.young);
        }
        let Self { young, old } = self;
        young.entry(key).or_insert_with(|| old.remove(&key).unwrap_or_default())
    }

    /// Returns an entry and marks it as used.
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
    fn what_a_library_read_came_with_the_last_record_whose_head_it_read() {
        let carrier = |lengths: &[(bool, u32)], way| {
            let mut thread = Thread::default();
            for (at, (is_out, length)) in lengths.iter().enumerate() {
                let (time, tcp_seq) = (at as u64, at as u32);
                thread.touch(Touch { time, socket: 1, is_out: *is_out, tcp_seq, length: *length });
            }
            thread.carrier(0, 100, way).map(|touch| touch.tcp_seq)
        };
        // A handshake, and then the request in two parts.
        let reads = [
            (false, 5),
            (false, 300),
            (true, 900),
            (false, 5),
            (false, 60),
            (false, 5),
            (false, 80),
            (false, 9),
        ];
        assert_eq!(carrier(&reads, Way::In), Some(5));
        // Many records in one go, then the rest of the last one.
        assert_eq!(carrier(&[(false, 4_000), (false, 100)], Way::In), Some(0));
        assert_eq!(carrier(&[(true, 5), (true, 16_000)], Way::Out), Some(0));
        assert_eq!(carrier(&[(true, 5)], Way::In), Some(0));
        assert_eq!(carrier(&[], Way::In), None);
    }

    #[test]
    fn who_is_busy_is_not_forgotten_for_those_who_come_and_go() {
        let mut threads = Threads::default();
        let task = |coroutine| Task { pid: 1, thread: 1, coroutine };
        threads.at(task(1)).trace = 7;
        for coroutine in 2..10 * WORKERS_MAX as u64 {
            threads.at(task(coroutine)).trace = coroutine;
            assert!(coroutine % 1_000 != 0 || threads.at(task(1)).trace == 7);
        }
        assert!(threads.workers.young.len() + threads.workers.old.len() <= 2 * WORKERS_MAX);
    }
}

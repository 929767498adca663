//! Determines a tokio task's correlation ID when requests pass from task to task before being sent.
//!
//! A task that reads a request gets its correlation ID. The ID applies to whatever that task sends, and to
//! whatever is sent by the tasks that it spawns meanwhile. But many clients (tonic, redis, reqwest) put their
//! requests in a queue, from which another task takes them and sends them over a shared connection, sometimes
//! through further queues and tasks.
//!
//! All these queues are FIFO, and the probes see what is enqueued. The writing task therefore gets the oldest
//! entry of all queues that feed it: those that it waits on, those of the tasks that wake it, and so on. The
//! probe fires after an entry is enqueued, so another thread's entry can overtake it, and may even be written
//! before it. The link is therefore heuristic if these queues hold several entries, or if the process has
//! another request pending.
//!
//! A task without a correlation ID, such as a timer, may also enqueue something. This counts as an entry
//! without a request, so that the next entry still matches. Entries that were canceled in flight, or were in
//! flight when the probes were attached, would shift all later ones, so entries that are left over many times
//! in a row are removed.

use std::collections::{VecDeque, hash_map::Entry};

use metaflow_protocols::{is_multiplexed, is_sequential};
use rustc_hash::FxHashMap;

use super::links::Connection;
use super::threads::{Role, Thread, Threads};
use crate::ebpf::events::{Task, TaskAction};
use crate::ebpf::recent_map::RecentMap;

/// Maximum number of work sources per task or queue.
const SOURCES_MAX: usize = 16;
/// Maximum number of tasks and queues to visit when searching for a task's work.
const VISITED_MAX: usize = 64;
/// Maximum number of entries per queue.
const QUEUE_ENTRIES_MAX: usize = 4_096;
/// Maximum number of pending requests.
const OPEN_MAX: usize = 65_536;
/// Entries left over after this many consecutive dequeues are orphaned and get removed.
const ORPHAN_DEQUEUES: u32 = 64;

/// A source of work within a process.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash)]
enum Node {
    Task(u64),
    Queue(u64),
}

/// A queue entry. `correlation_id` is 0 if it belongs to no request.
#[derive(Debug, Clone, Copy)]
struct QueueEntry {
    order: u64,
    correlation_id: u64,
    /// The task that enqueued it if that task had no known work source at the time, otherwise 0. If a source
    /// is found later, the entry is void.
    unknown: u64,
}

/// How many entries were left over after a task's recent dequeues.
#[derive(Debug, Clone, Copy, Default)]
struct Leftovers {
    dequeues: u32,
    least: usize,
}

/// The requests that have been read and not yet responded to.
#[derive(Debug, Default)]
struct OpenRequests {
    pids: FxHashMap<u64, u32>,
    counts: FxHashMap<u32, usize>,
}

impl OpenRequests {
    fn insert(&mut self, pid: u32, correlation_id: u64) {
        if self.pids.len() >= OPEN_MAX {
            *self = Self::default();
        }
        self.remove(correlation_id);
        self.pids.insert(correlation_id, pid);
        *self.counts.entry(pid).or_default() += 1;
    }

    fn remove(&mut self, correlation_id: u64) {
        if let Some(pid) = self.pids.remove(&correlation_id)
            && let Entry::Occupied(mut count) = self.counts.entry(pid)
        {
            *count.get_mut() -= 1;
            if *count.get() == 0 {
                count.remove();
            }
        }
    }

    fn contains(&self, correlation_id: &u64) -> bool {
        self.pids.contains_key(correlation_id)
    }

    fn has_several(&self, pid: u32) -> bool {
        self.counts.get(&pid).is_some_and(|count| *count > 1)
    }
}

#[derive(Debug, Default)]
pub(super) struct Tasks {
    sources: RecentMap<(u32, Node), VecDeque<Node>>,
    queues: RecentMap<(u32, u64), VecDeque<QueueEntry>>,
    /// The task that last waited on each queue. Tasks wait on timers in the same way, but nothing is ever
    /// enqueued there.
    consumers: RecentMap<(u32, u64), u64>,
    leftovers: RecentMap<(u32, u64), Leftovers>,
    open: OpenRequests,
    order: u64,
}

/// The correlation ID found for a sending task.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
struct Attribution {
    correlation_id: u64,
    is_heuristic: bool,
}

impl Tasks {
    pub(super) fn on_request_done(&mut self, correlation_id: u64) {
        self.open.remove(correlation_id);
    }

    /// Whether the task takes its work from a queue.
    fn consumes_queue(&mut self, Task { pid, coroutine, .. }: Task) -> bool {
        let sources = self.sources.touch(&(pid, Node::Task(coroutine)));
        sources.is_some_and(|sources| sources.iter().any(|node| matches!(node, Node::Queue(_))))
    }

    pub(super) fn has_sources(&mut self, Task { pid, coroutine, .. }: Task) -> bool {
        coroutine != 0 && self.sources.touch(&(pid, Node::Task(coroutine))).is_some()
    }

    fn source(&mut self, pid: u32, of: Node, source: Node) {
        let sources = self.sources.at((pid, of));
        sources.retain(|known| *known != source);
        sources.push_back(source);
        if sources.len() <= SOURCES_MAX {
            return;
        }
        // Per-request tasks also wake others and would fill the list. Only queues and their consumers matter.
        let known = Vec::from_iter(sources.iter().copied());
        let matters = |node: &Node| match node {
            Node::Queue(_) => true,
            Node::Task(_) => {
                let behind = self.sources.get(&(pid, *node)).into_iter().flatten();
                behind.into_iter().any(|node| matches!(node, Node::Queue(_)))
            }
        };
        let least = known.iter().position(|node| !matters(node)).unwrap_or(0);
        self.sources.at((pid, of)).remove(least);
    }

    fn wakes(&mut self, Task { pid, coroutine, .. }: Task, other: u64) {
        self.source(pid, Node::Task(other), Node::Task(coroutine));
    }

    fn waits(&mut self, Task { pid, coroutine, .. }: Task, queue: u64) {
        *self.consumers.at((pid, queue)) = coroutine;
        if self.queues.get(&(pid, queue)).is_some() {
            self.source(pid, Node::Task(coroutine), Node::Queue(queue));
        }
    }

    /// Records an enqueue. `work` is the task's correlation ID, or `None` if it is found through the task's
    /// own sources.
    fn sends(&mut self, Task { pid, coroutine, .. }: Task, queue: u64, work: Option<u64>) {
        if self.queues.get(&(pid, queue)).is_none()
            && let Some(consumer) = self.consumers.get(&(pid, queue)).copied()
        {
            self.source(pid, Node::Task(consumer), Node::Queue(queue));
        }
        let left = self.queues.at((pid, queue));
        match work {
            Some(correlation_id) => {
                if left.len() >= QUEUE_ENTRIES_MAX {
                    left.clear();
                }
                self.order += 1;
                let unknown = if correlation_id == 0 { coroutine } else { 0 };
                left.push_back(QueueEntry { order: self.order, correlation_id, unknown });
            }
            None => self.source(pid, Node::Queue(queue), Node::Task(coroutine)),
        }
    }

    /// Returns the non-empty queues that feed a task.
    fn queues_of(&mut self, Task { pid, coroutine, .. }: Task) -> Vec<u64> {
        let Self { sources, queues, consumers, open, .. } = self;
        let (mut nodes, mut at, mut found) = (vec![Node::Task(coroutine)], 0, Vec::new());
        while let Some(node) = nodes.get(at).copied() {
            at += 1;
            for source in sources.touch(&(pid, node)).into_iter().flatten() {
                let is_taken = match (source, node) {
                    (Node::Queue(queue), Node::Task(task)) => consumers.touch(&(pid, *queue)) == Some(&task),
                    _ => true,
                };
                if is_taken && nodes.len() < VISITED_MAX && !nodes.contains(source) {
                    nodes.push(*source);
                }
            }
            let Node::Queue(queue) = node else { continue };
            let is_void = |left: &QueueEntry| match left.unknown {
                0 => !open.contains(&left.correlation_id),
                task => sources.get(&(pid, Node::Task(task))).is_some(),
            };
            let left = queues.at((pid, queue));
            while left.front().is_some_and(is_void) {
                left.pop_front();
            }
            if !left.is_empty() {
                found.push(queue);
            }
        }
        found
    }

    /// Removes the oldest entry from these queues.
    fn pop(&mut self, pid: u32, queues: &[u64]) -> Option<u64> {
        let first = |queue: &u64| self.queues.get(&(pid, *queue))?.front().map(|left| left.order);
        let (_, queue) = queues.iter().filter_map(|queue| Some((first(queue)?, *queue))).min()?;
        self.queues.at((pid, queue)).pop_front().map(|left| left.correlation_id)
    }

    /// Finds a sending task's correlation ID. With `one_by_one`, each write is one queue entry. Otherwise
    /// several entries may be sent together, and the ID is unknown if there is more than one.
    fn take(&mut self, task: Task, one_by_one: bool) -> Attribution {
        let queues = self.queues_of(task);
        let count = |tasks: &Self| {
            let left = queues.iter().filter_map(|queue| tasks.queues.get(&(task.pid, *queue)));
            left.map(VecDeque::len).sum::<usize>()
        };
        let all = count(self);
        if all > 1 && !one_by_one {
            queues.iter().for_each(|queue| self.queues.at((task.pid, *queue)).clear());
            return Attribution { correlation_id: 0, is_heuristic: true };
        }
        let correlation_id = self.pop(task.pid, &queues).unwrap_or(0);
        let left = count(self);
        let leftovers = self.leftovers.at((task.pid, task.coroutine));
        leftovers.least = if leftovers.dequeues == 0 { left } else { leftovers.least.min(left) };
        leftovers.dequeues += 1;
        if leftovers.dequeues == ORPHAN_DEQUEUES {
            let Leftovers { least, .. } = std::mem::take(leftovers);
            for _ in 0..least {
                self.pop(task.pid, &queues);
            }
        }
        Attribution { correlation_id, is_heuristic: all > 1 || self.open.has_several(task.pid) }
    }

    pub(super) fn on_action(&mut self, threads: &mut Threads, task: Task, act: TaskAction, other: u64) {
        let worker = threads.at(task);
        let serves = worker.served_socket != 0;
        match act {
            TaskAction::Spawns => {
                let correlation_id = worker.unspawned_streams.pop_front().unwrap_or(worker.correlation_id);
                if correlation_id != 0 {
                    let child = threads.at(Task { coroutine: other, ..task });
                    child.correlation_id = correlation_id;
                    child.inherits = true;
                }
            }
            // A task that serves a request also wakes the tasks that it passes work to, but the queues are
            // better evidence.
            TaskAction::Wakes => {
                let woken = threads.at(Task { coroutine: other, ..task }).served_socket;
                if !serves && woken == 0 {
                    self.wakes(task, other);
                }
            }
            TaskAction::Waits => self.waits(task, other),
            TaskAction::Sends => {
                let (correlation_id, inherits) = (worker.correlation_id, worker.inherits);
                let is_open = self.open.contains(&correlation_id);
                let work = if serves || (inherits && !self.consumes_queue(task)) {
                    Some(if is_open { correlation_id } else { 0 })
                } else if self.has_sources(task) {
                    None
                } else {
                    Some(0)
                };
                self.sends(task, other, work);
            }
        }
    }

    /// Handles a coroutine reading from a connection that it serves. `begins` is whether a new request
    /// starts, and `is_stream` whether that request is one of several concurrent streams.
    pub(super) fn on_receive(
        &mut self,
        worker: &mut Thread,
        socket: &Connection<'_>,
        begins: bool,
        is_stream: bool,
    ) {
        worker.serves_concurrently |=
            worker.correlation_id != 0 && worker.served_socket != 0 && worker.served_socket != socket.id;
        worker.served_socket = socket.id;
        worker.role = if is_stream { Role::Dispatcher } else { Role::Handler };
        if begins {
            let correlation_id = socket.links.link.correlation_id;
            if is_stream {
                worker.begin_stream(correlation_id);
            }
            self.open.insert(socket.pid, correlation_id);
        }
    }

    /// Sets the correlation ID for data that a coroutine sends to a server. `begins` is whether a new request
    /// starts.
    pub(super) fn on_send(&mut self, task: Task, worker: &Thread, socket: &mut Connection<'_>, begins: bool) {
        let has_streams = is_multiplexed(socket.protocol);
        let sends_itself = worker.served_socket != 0
            || if worker.inherits {
                !has_streams && !self.consumes_queue(task)
            } else {
                !self.has_sources(task)
            };
        let link = &mut socket.links.link;
        if sends_itself {
            let is_stale = worker.inherits && !self.open.contains(&worker.correlation_id);
            link.correlation_id = if is_stale { 0 } else { worker.correlation_id };
            link.is_heuristic = worker.serves_concurrently || worker.role == Role::PossibleWorker;
        } else if begins {
            let one_by_one = has_streams || is_sequential(socket.protocol);
            let Attribution { correlation_id, is_heuristic } = self.take(task, one_by_one);
            link.correlation_id = correlation_id;
            link.is_heuristic = is_heuristic;
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn task(coroutine: u64) -> Task {
        Task { pid: 1, thread: 1, coroutine }
    }

    #[test]
    fn work_is_found_over_queues_and_tasks() {
        let [first, second, elsewhere] = [100, 101, 102];
        let (worker, dispatcher, writer, other) = (task(20), task(21), task(22), task(23));
        let mut tasks = Tasks::default();
        (1..=3).for_each(|correlation_id| tasks.open.insert(1, correlation_id));
        tasks.waits(worker, first);
        tasks.sends(task(1), first, Some(1));
        // What one task forwards to the next belongs to the same request.
        tasks.sends(worker, second, None);
        tasks.waits(dispatcher, second);
        tasks.wakes(dispatcher, writer.coroutine);
        tasks.waits(other, elsewhere);
        tasks.sends(task(2), elsewhere, Some(2));
        assert_eq!(tasks.take(writer, true).correlation_id, 1);
        assert_eq!(tasks.take(writer, true).correlation_id, 0);
        tasks.sends(task(3), first, Some(3));
        tasks.sends(task(1), first, Some(1));
        assert_eq!(tasks.take(writer, true).correlation_id, 3);
        // Requests that have completed in the meantime are skipped.
        tasks.sends(task(3), first, Some(3));
        tasks.on_request_done(1);
        assert_eq!(tasks.take(writer, true).correlation_id, 3);
        assert_eq!(tasks.take(other, true).correlation_id, 2);
        // Short-lived tasks wake the writer.
        (1_000..2_000).for_each(|number| tasks.wakes(task(number), writer.coroutine));
        tasks.sends(task(3), first, Some(3));
        assert_eq!(tasks.take(writer, true).correlation_id, 3);
    }

    #[test]
    fn a_link_is_certain_only_if_no_other_request_can_have_overtaken() {
        let mut tasks = Tasks::default();
        (1..=2).for_each(|correlation_id| tasks.open.insert(1, correlation_id));
        tasks.open.insert(2, 3);
        tasks.waits(task(20), 100);
        // The first request may already be in the queue, with its probe still to come.
        tasks.sends(task(2), 100, Some(2));
        assert!(tasks.take(task(20), true).is_heuristic);
        tasks.sends(task(1), 100, Some(1));
        assert!(tasks.take(task(20), true).is_heuristic);
        // The third is another process's.
        tasks.on_request_done(2);
        tasks.sends(task(1), 100, Some(1));
        assert_eq!(tasks.take(task(20), true), Attribution { correlation_id: 1, is_heuristic: false });
    }

    #[test]
    fn batched_write_is_unlinked() {
        let mut tasks = Tasks::default();
        (1..=3).for_each(|correlation_id| tasks.open.insert(1, correlation_id));
        tasks.waits(task(20), 100);
        tasks.sends(task(1), 100, Some(1));
        tasks.sends(task(2), 100, Some(2));
        assert_eq!(tasks.take(task(20), false), Attribution { correlation_id: 0, is_heuristic: true });
        (1..=2).for_each(|correlation_id| tasks.on_request_done(correlation_id));
        tasks.sends(task(3), 100, Some(3));
        assert_eq!(tasks.take(task(20), false), Attribution { correlation_id: 3, is_heuristic: false });
    }

    #[test]
    fn state_is_bounded() {
        let mut tasks = Tasks::default();
        for number in 1..=200_000 {
            tasks.open.insert(1, number);
            tasks.sends(task(number), 100, Some(number));
            tasks.wakes(task(number), 20);
        }
        assert!(tasks.open.pids.len() <= OPEN_MAX && tasks.queues.at((1, 100)).len() <= QUEUE_ENTRIES_MAX);
        assert_eq!(tasks.sources.at((1, Node::Task(20))).len(), SOURCES_MAX);
    }

    #[test]
    fn canceled_entry_does_not_shift_later_ones_forever() {
        let mut tasks = Tasks::default();
        (1..=300).for_each(|correlation_id| tasks.open.insert(1, correlation_id));
        tasks.waits(task(20), 100);
        tasks.sends(task(1), 100, Some(1));
        let mut shifted = 0;
        for correlation_id in 2..=300 {
            tasks.sends(task(correlation_id), 100, Some(correlation_id));
            let taken = tasks.take(task(20), true);
            assert!(taken.correlation_id == correlation_id || taken.is_heuristic);
            shifted += u64::from(taken.correlation_id != correlation_id);
        }
        assert_eq!(shifted, u64::from(ORPHAN_DEQUEUES));
    }

    #[test]
    fn forwarding_task_adds_no_entries_of_its_own() {
        let mut tasks = Tasks::default();
        tasks.open.insert(1, 1);
        // The probes are attached while an entry is in flight.
        tasks.sends(task(20), 101, Some(0));
        tasks.waits(task(21), 101);
        tasks.sends(task(1), 100, Some(1));
        tasks.waits(task(20), 100);
        tasks.sends(task(20), 101, None);
        assert_eq!(tasks.take(task(21), true), Attribution { correlation_id: 1, is_heuristic: false });
        // A timer's entry does count.
        tasks.sends(task(30), 100, Some(0));
        tasks.sends(task(1), 100, Some(1));
        assert_eq!(tasks.take(task(21), true), Attribution { correlation_id: 0, is_heuristic: true });
        assert_eq!(tasks.take(task(21), true), Attribution { correlation_id: 1, is_heuristic: false });
    }
}

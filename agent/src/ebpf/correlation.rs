//! Links each request to the ones that it causes, without any help from the application.
//!
//! Requests are linked by thread. An incoming request gets its own correlation ID (`correlation_id`), which
//! its thread carries from then on. Every outgoing request from that thread is tagged with the ID, and so is
//! its response, which passes the ID to the thread that reads it. This also works for event loops that handle
//! one event at a time. Once the response is complete, the thread carries no ID. Processes that handle
//! several requests on one thread are detected (`event_loops`): their requests are linked in the same way,
//! but the row marks the link as heuristic. A thread that blocks for its request keeps it even there.
//!
//! This happens here rather than in the kernel because only the parsers know when a response is complete,
//! which is what separates consecutive requests on a thread. Where coroutines are visible (goroutines, tokio
//! tasks), they take the place of threads, and a new one inherits its creator's ID. Tokio tasks also pass
//! requests on through queues (`tokio_tasks`), and threads hand them to pools (`thread_pools`) or to
//! workers and asyncio tasks that respond themselves (`responders`). The agents for Java and Node.js state
//! the request of each call (`declarations`).
//!
//! The [`Correlator`] knows nothing about parsing or the socket table. It sees one [`Connection`] at a time.

mod declarations;
mod event_loops;
mod links;
mod responders;
mod thread_pools;
mod threads;
mod tokio_tasks;

use metaflow_protocols::{BoxedRequestRecord, RequestRecord, is_multiplexed, is_sequential};
use metaflow_schema::enums::{L7Protocol, L7Type, ObservationPoint};
use rustc_hash::FxHashMap;

pub(super) use self::declarations::Declarations;
use self::event_loops::EventLoops;
pub(super) use self::event_loops::Evidence;
pub(super) use self::links::{Connection, Link, RequestLinks, SocketLinks};
use self::responders::Responders;
use self::thread_pools::ThreadPools;
pub(super) use self::thread_pools::Wakeup;
use self::threads::{DEFERRED_STREAMS_MAX, Role, Threads};
use self::tokio_tasks::Tasks;
use crate::ebpf::events::{ContextAction, IoDirection, Task, TaskAction};
use crate::ebpf::recent_map::Worker;
use crate::ebpf::request::ProcessRequest;

/// Maximum number of tracked connection attempts.
const CONNECTING_MAX: usize = 16_384;

/// Bytes that a task has sent or received.
#[derive(Debug, Clone, Copy)]
pub(super) struct Transfer {
    /// Monotonic nanoseconds.
    pub(super) time: u64,
    pub(super) task: Task,
    pub(super) io_direction: IoDirection,
    /// Whether the previous data went in the other direction.
    pub(super) is_turn: bool,
    /// Whether the bytes start a request; `None` unless they come from the client of a multiplexed protocol.
    pub(super) begins: Option<bool>,
    /// Whether the bytes only manage the connection and belong to no request.
    pub(super) is_control: bool,
    /// The link that the runtime has declared for them.
    pub(super) declared: Option<Link>,
}

/// A connection being established: its process and the correlation ID that it is for (0 if none).
#[derive(Debug, Clone, Copy)]
struct Connecting {
    pid: u32,
    correlation_id: u64,
}

/// Tracks which request each thread, coroutine and socket on the host is working on.
///
/// Methods that return [`Evidence`] have found an event loop: pass it to [`Self::mark_event_loop`].
#[derive(Debug, Default)]
pub(super) struct Correlator {
    /// The last allocated correlation ID.
    last_id: u64,
    threads: Threads,
    thread_pools: ThreadPools,
    responders: Responders,
    tasks: Tasks,
    event_loops: EventLoops,
    /// Connections that are not established yet, by socket.
    connecting: FxHashMap<u64, Connecting>,
}

/// Sockets and the data on them.
impl Correlator {
    /// Correlation IDs start after `id_base`.
    pub(super) fn new(id_base: u64) -> Self {
        Self { last_id: id_base, ..Self::default() }
    }

    /// Records the correlation ID of a new connection, which is that of its thread.
    pub(super) fn on_connecting(&mut self, socket: u64, task: Task) {
        let thread = self.threads.at(task);
        thread.has_written = true;
        let correlation_id = match self.event_loops.of_task(task) {
            Some(event_loop) => event_loop.next(thread),
            None => thread.correlation_id,
        };
        if self.connecting.len() >= CONNECTING_MAX {
            self.connecting.clear();
        }
        self.connecting.insert(socket, Connecting { pid: task.pid, correlation_id });
    }

    /// The process that is opening a connection, if that was observed.
    pub(super) fn connecting_pid(&self, socket: u64) -> Option<u32> {
        self.connecting.get(&socket).map(|connecting| connecting.pid)
    }

    /// Handles an established connection; `links` is `None` if it is not tracked. Returns the process that
    /// opened a tracked connection, if that was observed.
    pub(super) fn on_opened(&mut self, socket: u64, links: Option<&mut SocketLinks>) -> Option<u32> {
        let Connecting { pid, correlation_id } = self.connecting.remove(&socket)?;
        links?.opened_for = correlation_id;
        Some(pid)
    }

    /// Handles a closed connection or a failed attempt; `links` is `None` if it is not tracked.
    pub(super) fn on_closed(&mut self, socket: u64, links: Option<&SocketLinks>) {
        self.connecting.remove(&socket);
        if let Some(links) = links {
            self.threads.clear_request_socket(links.request_thread, socket);
        }
    }

    /// Handles the removal of a socket, whose pending request will never get a response.
    pub(super) fn on_removed(&mut self, socket: &Connection<'_>) {
        if socket.is_client {
            return;
        }
        let correlation_id = socket.links.link.correlation_id;
        self.tasks.on_request_done(correlation_id);
        self.responders.on_request_done(correlation_id);
        if let Some(event_loop) = self.event_loops.of_process(socket.pid) {
            event_loop.on_request_done(correlation_id);
        }
    }

    /// Updates the correlation IDs of a socket and a thread before the bytes are parsed. Afterward,
    /// [`SocketLinks::current`] is the bytes' link.
    #[must_use]
    pub(super) fn on_transfer(
        &mut self,
        socket: &mut Connection<'_>,
        transfer: Transfer,
    ) -> Option<Evidence> {
        socket.links.has_coroutines |= transfer.task.coroutine != 0;
        let mut evidence = None;
        match (socket.is_client, transfer.io_direction) {
            _ if transfer.is_control => {}
            (false, IoDirection::In) => evidence = self.on_server_read(socket, transfer),
            (false, IoDirection::Out) => self.on_server_write(socket, transfer),
            (true, IoDirection::Out) => self.on_client_write(socket, transfer),
            (true, IoDirection::In) => self.on_client_read(socket, transfer),
        }
        socket.links.has_sent |= transfer.io_direction == IoDirection::Out;
        evidence
    }

    fn on_server_read(&mut self, socket: &mut Connection<'_>, transfer: Transfer) -> Option<Evidence> {
        let Transfer { time, task, is_turn, begins, .. } = transfer;
        let thread = self.threads.at(task);
        thread.on_read(time);
        let link = &mut socket.links.link;
        link.is_heuristic = false;
        if is_turn || begins == Some(true) {
            self.thread_pools.on_incoming_request(task.pid, thread);
            link.correlation_id = next_correlation_id(&mut self.last_id);
            if let Some(event_loop) = self.event_loops.of_task(task) {
                event_loop.on_request(link.correlation_id);
            }
        }
        let (correlation_id, is_new_request) = (link.correlation_id, begins.unwrap_or(is_turn));
        if task.coroutine != 0 {
            self.tasks.on_receive(thread, socket, is_new_request, begins.is_some());
        } else if is_new_request {
            self.responders.on_request(task, &mut thread.responder, socket);
        }
        thread.correlation_id = correlation_id;
        if is_new_request {
            thread.has_read(correlation_id);
        }
        let is_batch = begins == Some(true) && thread.next.len() > 1 && task.coroutine == 0;
        (is_batch && !self.event_loops.contains(task.pid)).then_some(Evidence::BatchedReads(task))
    }

    fn on_server_write(&mut self, socket: &Connection<'_>, Transfer { time, task, is_turn, .. }: Transfer) {
        let thread = self.threads.at(task);
        thread.has_written = true;
        let correlation_id = socket.links.link.correlation_id;
        if let Some(at) = thread.next.iter().position(|next| *next == correlation_id) {
            thread.next.remove(at);
            thread.correlation_id = correlation_id;
        }
        if is_turn && task.coroutine == 0 {
            if thread.own_request() != Some(correlation_id) {
                self.responders.drop_blocking_job(correlation_id);
            }
            self.responders.on_response(task, &mut thread.responder, socket);
        }
        // With several streams, which one a response belongs to is known only after parsing.
        if is_turn
            && let Some(event_loop) = self.event_loops.of_task(task)
            && !is_multiplexed(socket.protocol)
        {
            event_loop.on_response_start(correlation_id, thread, time);
        }
    }

    fn on_client_write(&mut self, socket: &mut Connection<'_>, transfer: Transfer) {
        let Transfer { time, task, is_turn, begins, .. } = transfer;
        let thread = self.threads.at(task);
        thread.has_written = true;
        // One write may hold the streams of several requests.
        let declared = transfer.declared.filter(|_| begins.is_none());
        let begins = begins.unwrap_or_else(|| is_turn || !is_sequential(socket.protocol));
        if let Some(link) = declared {
            socket.links.link = if begins { link } else { socket.links.link };
            return;
        }
        if begins && task.coroutine == 0 {
            thread.responder.on_call(task, socket);
        }
        if let Some(event_loop) = self.event_loops.of_task(task) {
            let own = thread.own_request().filter(|_| !thread.responder.has_contexts);
            let (responder, is_moving) = (&mut thread.responder, event_loop.is_moving());
            let chosen = begins.then(|| match own {
                Some(request) => Some(self.responders.blocking_job(request, &mut self.last_id)),
                None => self.responders.choose(task, responder, is_moving, &mut self.last_id),
            });
            match chosen.flatten() {
                Some(correlation_id) => {
                    socket.links.link = Link { correlation_id, is_heuristic: true, is_low_confidence: false };
                }
                None => event_loop.choose(thread, socket.links, begins),
            }
        } else if task.coroutine != 0 {
            if begins {
                thread.on_call();
            }
            self.tasks.on_send(task, thread, socket, begins);
        } else {
            if begins {
                self.thread_pools.on_outgoing_request(task.pid, thread, time, &mut self.last_id);
            }
            // Threads wake each other for many reasons, so a job's link is never certain.
            let (correlation_id, is_heuristic) = (thread.correlation_id, thread.pool.has_jobs);
            socket.links.link = Link { correlation_id, is_heuristic, is_low_confidence: false };
        }
    }

    fn on_client_read(&mut self, socket: &Connection<'_>, Transfer { time, task, is_turn, .. }: Transfer) {
        let thread = self.threads.at(task);
        thread.on_read(time);
        if is_turn {
            self.responders.on_call_returned(task, &thread.responder, socket);
        }
        self.thread_pools.on_response(&mut thread.pool, time);
        // A server that sends first (a greeting) is not responding to a request. A thread that serves a
        // request keeps its ID until it responds, and a task that takes work from queues gets its ID from
        // there.
        if socket.links.has_sent && thread.served_socket == 0 && !self.tasks.has_sources(task) {
            thread.correlation_id = socket.links.link.correlation_id;
        }
    }

    /// Handles the start of a request or response, after the bytes are parsed.
    #[must_use]
    pub(super) fn on_turn(&mut self, socket: &mut Connection<'_>, transfer: Transfer) -> Option<Evidence> {
        let Transfer { task, io_direction, .. } = transfer;
        // Distinguishable coroutines need no heuristics.
        if task.coroutine != 0 || socket.protocol == L7Protocol::Unknown {
            return None;
        }
        let is_request = socket.is_client == (io_direction == IoDirection::Out);
        if !is_request {
            let request_thread = socket.links.request_thread;
            self.threads.clear_request_socket(request_thread, socket.id);
            let has_moved = request_thread != 0 && request_thread != task.thread;
            if has_moved {
                self.threads.at(task).is_shared = true;
                // A caller may well wait while a client library's thread reads for it.
                self.threads.at(Task { thread: request_thread, ..task }).is_shared |= !socket.is_client;
            }
            return has_moved.then_some(Evidence::ThreadChange { pid: task.pid });
        }
        socket.links.request_thread = task.thread;
        if socket.is_client {
            return None;
        }
        let thread = self.threads.at(task);
        let previous = std::mem::replace(&mut thread.request_socket, socket.id);
        let is_overlap = previous != 0 && previous != socket.id;
        thread.request = socket.links.link.correlation_id;
        thread.is_shared |= is_overlap || !is_sequential(socket.protocol);
        is_overlap.then_some(Evidence::Overlap { pid: task.pid })
    }

    /// Marks a process as an event loop. `pending` yields the links of the requests that it is serving, and
    /// is read only the first time.
    pub(super) fn mark_event_loop(&mut self, evidence: Evidence, pending: impl Iterator<Item = Link>) {
        let event_loop = self.event_loops.insert(evidence.pid(), pending.map(|link| link.correlation_id));
        match evidence {
            Evidence::Overlap { .. } => {}
            Evidence::BatchedReads(task) => {
                self.threads.at(task).next.iter().for_each(|next| event_loop.on_request(*next));
            }
            Evidence::ThreadChange { .. } => event_loop.on_thread_change(),
        }
    }

    pub(super) fn is_event_loop(&self, pid: u32) -> bool {
        self.event_loops.contains(pid)
    }
}

/// Parsed requests.
impl Correlator {
    /// The ID that the next request will get.
    pub(super) fn peek_id(&self) -> u64 {
        next_correlation_id(&mut { self.last_id })
    }

    /// Handles a request that arrived before the previous response was complete. Its ID is an existing one or
    /// the result of [`Self::peek_id`].
    pub(super) fn on_pipelined_request(&mut self, socket: &mut Connection<'_>, correlation_id: u64) {
        socket.links.link.correlation_id = correlation_id;
        if correlation_id == self.peek_id() {
            self.last_id = correlation_id;
            if let Some(event_loop) = self.event_loops.of_process(socket.pid) {
                event_loop.on_request(correlation_id);
            }
        }
    }

    /// Checks a socket's newly parsed requests for overlapping responses.
    #[must_use]
    pub(super) fn on_records(
        socket: &mut Connection<'_>,
        records: &[BoxedRequestRecord],
    ) -> Option<Evidence> {
        let links = &mut *socket.links;
        let mut overlap = false;
        for record in records.iter().filter(|record| record.l7_type == L7Type::Session) {
            overlap |= record.start_time < links.served_until;
            links.served_until = links.served_until.max(record.end_time);
        }
        (overlap && !socket.is_client && !links.has_coroutines)
            .then_some(Evidence::Overlap { pid: socket.pid })
    }

    /// Links a completed request to the job that a thread pool or its responder did for it, if any, and
    /// unlinks it from calls that have turned out to be another's.
    pub(super) fn link_job(&mut self, pid: u32, request: &mut ProcessRequest, now_ns: u64) {
        if request.point == ObservationPoint::ServerProcess
            && self
                .event_loops
                .of_process(pid)
                .is_some_and(|it| it.is_refuted(request.inferred_correlation_id))
        {
            request.correlation_ids = [0; 2];
        }
        self.thread_pools.link(request, now_ns);
        self.responders.link(request);
    }

    /// Updates a thread's correlation ID after its transfer has completed these requests. A thread that has
    /// sent a response continues with the `next` request, or 0 if none has arrived. A thread that has read a
    /// response resumes the request that caused it.
    pub(super) fn on_completed(&mut self, transfer: Transfer, next: u64, requests: &[ProcessRequest]) {
        let Transfer { time, task, io_direction, .. } = transfer;
        for request in requests.iter().filter(|request| is_over(&request.record)) {
            if request.point == ObservationPoint::ServerProcess {
                self.tasks.on_request_done(request.correlation_ids[0]);
            }
            let correlation_id = request.inferred_correlation_id;
            let has_sources = self.tasks.has_sources(task);
            let thread = self.threads.at(task);
            if request.point == ObservationPoint::ServerProcess
                && let Some(event_loop) = self.event_loops.of_process(task.pid)
            {
                if is_multiplexed(request.record.protocol) {
                    event_loop.on_response_start(correlation_id, thread, time);
                }
                event_loop.on_request_done(correlation_id);
            }
            match (request.point, io_direction) {
                (ObservationPoint::ServerProcess, IoDirection::Out)
                    if thread.correlation_id == correlation_id =>
                {
                    thread.correlation_id = next;
                }
                (ObservationPoint::ClientProcess, IoDirection::In)
                    if thread.served_socket == 0 && !has_sources =>
                {
                    // A reply for no request must not take the ID from a thread that still has to respond.
                    let own = thread.own_request().filter(|_| correlation_id == 0);
                    thread.correlation_id = own.unwrap_or(correlation_id);
                    thread.has_read(correlation_id);
                }
                _ => {}
            }
        }
    }
}

/// Threads, coroutines and processes.
impl Correlator {
    pub(super) fn on_spawn(&mut self, task: Task, child: u64) {
        self.threads.spawn(task, child);
    }

    pub(super) fn on_task_action(&mut self, task: Task, action: TaskAction, other: u64) {
        self.tasks.on_action(&mut self.threads, task, action, other);
    }

    pub(super) fn on_context(&mut self, task: Task, action: ContextAction, context: u64) {
        let thread = &mut self.threads.at(task).responder;
        self.responders.on_context(task, thread, action, context, &mut self.last_id);
    }

    pub(super) fn on_wakeup(&mut self, wakeup: Wakeup) {
        self.thread_pools.on_wakeup(wakeup, &mut self.threads, &mut self.last_id);
    }

    /// Handles a coroutine leaving work for another at `address`. `socket` is the one that it used last. Each
    /// stream that a client opens is a request with its own correlation ID, however many are open.
    pub(super) fn on_hand_over(
        &mut self,
        task: Task,
        address: u64,
        stream: u32,
        socket: Option<Connection<'_>>,
    ) {
        if stream != 0 && !socket.as_ref().is_some_and(|socket| socket.is_client) {
            let correlation_id = next_correlation_id(&mut self.last_id);
            let thread = self.threads.at(task);
            (thread.correlation_id, thread.role) = (correlation_id, Role::Dispatcher);
            let link = Link { correlation_id, ..Link::default() };
            if let Some(socket) = socket {
                socket.links.set_stream(stream, link);
            } else if thread.deferred_streams.len() < DEFERRED_STREAMS_MAX {
                // The stream arrived with the handshake, which another coroutine performed.
                thread.deferred_streams.push((stream, link));
            }
        }
        self.threads.hand_over(task, address);
    }

    /// Handles a coroutine picking up the work at `address`. `socket` is the one that it used last.
    pub(super) fn on_take_over(
        &mut self,
        task: Task,
        address: u64,
        stream: u32,
        socket: Option<Connection<'_>>,
    ) {
        let link = self.threads.take_over(task, address);
        if let Some(socket) =
            socket.filter(|socket| socket.is_client && stream != 0 && link.correlation_id != 0)
        {
            socket.links.set_stream(stream, link);
        }
    }

    /// Assigns the deferred streams once it is known which connection a task reads from.
    pub(super) fn assign_deferred_streams(&mut self, task: Task, socket: &mut Connection<'_>) {
        let streams = std::mem::take(&mut self.threads.at(task).deferred_streams);
        if !socket.is_client {
            streams.into_iter().for_each(|(stream, link)| socket.links.set_stream(stream, link));
        }
    }

    pub(super) fn on_thread_exit(&mut self, task: Task) {
        self.threads.remove(task);
        if task.thread == task.pid {
            self.thread_pools.remove(task.pid);
            self.responders.remove(task.pid);
            self.event_loops.remove(task.pid);
        }
    }

    /// Evicts the coroutines that were idle since the last call, unless `keep` accepts them.
    pub(super) fn expire_coroutines(&mut self, keep: impl Fn(&Worker) -> bool) {
        self.threads.expire_coroutines(keep);
    }

    pub(super) fn on_exec(&mut self, pid: u32) {
        self.event_loops.remove(pid);
    }

    /// Returns the processes for which the kernel should start reporting thread wakeups.
    pub(super) fn take_thread_pools(&mut self) -> Vec<u32> {
        self.thread_pools.take_new()
    }
}

/// Allocates the correlation ID after `last`. 0 means none.
fn next_correlation_id(last: &mut u64) -> u64 {
    *last = last.wrapping_add(1).max(1);
    *last
}

/// Whether the request got its response or failed before that. A row of type request can also be one message
/// of an ongoing stream.
fn is_over(record: &RequestRecord) -> bool {
    record.l7_type == L7Type::Session || (record.l7_type == L7Type::Request && record.has_failed())
}

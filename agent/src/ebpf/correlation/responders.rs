//! Links requests by who sends the response, in processes where the reader of a request does not handle it.
//!
//! Outgoing requests carry the correlation ID of a job. When the same job sends a response, the incoming
//! request's row gets the job's ID as its second one, as in `thread_pools`. Jobs that never respond stay
//! unlinked. There are three kinds:
//!
//! * In a process with event loops, a thread that seems to block for the request that it has read may turn
//!   out to be one of a pool that runs continuations (.NET). Its calls are a job, which is dropped if so.
//! * A worker thread's job lasts from one response to the next (Puma). This applies only while the process's
//!   threads wait for the servers that they call, rather than turning to other requests.
//! * A Python asyncio task shares its job with the tasks that it spawns. Tasks are known by their
//!   `contextvars` contexts. Those that a callback spawns after reading a request need no job, because they
//!   get the request's ID. Whatever job that callback inherited is ended: it is the listener's, which all
//!   connections have in common.

use metaflow_protocols::is_multiplexed;
use metaflow_schema::enums::ObservationPoint;

use super::links::Connection;
use super::next_correlation_id;
use crate::ebpf::events::{ContextAction, Task};
use crate::ebpf::recent_map::RecentMap;
use crate::ebpf::request::ProcessRequest;

/// After a thread has turned to another request during a call, this many calls must be waited for before the
/// process's threads count as workers again.
const DOUBT: u8 = 16;

#[derive(Debug, Default)]
pub(super) struct Responders {
    /// By process and address.
    contexts: RecentMap<(u32, u64), Context>,
    /// The requests and jobs that contexts can work on, and whether each is a job.
    open: RecentMap<u64, bool>,
    /// The job that has begun to respond to each request.
    responding: RecentMap<u64, u64>,
    /// The job of the thread that seems to block for each request.
    blocking: RecentMap<u64, u64>,
    processes: RecentMap<u32, Process>,
}

#[derive(Debug, Default)]
struct Context {
    /// Its request or job, or 0 if none.
    work: u64,
    /// The thread that entered it last, or 0 if none.
    thread: u32,
}

#[derive(Debug, Default)]
struct Process {
    /// Whether a thread has responded after calling another server.
    has_workers: bool,
    doubt: u8,
}

/// A thread's state.
#[derive(Debug, Default)]
pub(super) struct Responder {
    /// Counts the requests that it has read and responded to.
    turn: u32,
    /// Whether it has called another server in this turn, and the job of these calls or 0.
    has_called: bool,
    job: u64,
    pub(super) has_contexts: bool,
    /// The context of the callback that it runs, or 0 if none.
    context: u64,
    /// The request that this callback has read, and its socket; 0 if none. uvloop reads before it enters the
    /// context, so without a context these are for the next one.
    request: u64,
    socket: u64,
}

impl Responders {
    pub(super) fn on_context(
        &mut self,
        task: Task,
        thread: &mut Responder,
        act: ContextAction,
        context: u64,
        last_id: &mut u64,
    ) {
        let pid = task.pid;
        match act {
            ContextAction::Enters => {
                if thread.context != 0 {
                    thread.request = 0;
                }
                (thread.has_contexts, thread.context, thread.socket) = (true, context, 0);
                self.contexts.at((pid, context)).thread = task.thread;
                if thread.request != 0 {
                    self.end_job(pid, context);
                }
            }
            ContextAction::Creates => {
                let work =
                    if self.is_in_context(task, thread) { self.begin_work(pid, thread, last_id) } else { 0 };
                *self.contexts.at((pid, context)) = Context { work, thread: 0 };
            }
            ContextAction::Leaves => (thread.context, thread.request) = (0, 0),
            ContextAction::Frees => drop(self.contexts.remove(&(pid, context))),
        }
    }

    /// Handles a thread reading the start of a request.
    pub(super) fn on_request(&mut self, task: Task, thread: &mut Responder, socket: &Connection<'_>) {
        thread.next_turn();
        // A callback reads from one connection, so this is a loop that does not use contexts (gevent).
        if self.is_in_context(task, thread) && thread.socket != 0 && thread.socket != socket.id {
            (thread.has_contexts, thread.context, thread.request) = (false, 0, 0);
        }
        if !thread.has_contexts {
            return;
        }
        self.end_job(task.pid, thread.context);
        thread.socket = socket.id;
        // One read may hold several streams, and it is unknown which of them a task is spawned for.
        thread.request = if is_multiplexed(socket.protocol) { 0 } else { socket.links.link.correlation_id };
        if thread.request != 0 {
            *self.open.at(thread.request) = false;
        }
    }

    /// Handles a thread sending the start of a response.
    pub(super) fn on_response(&mut self, task: Task, thread: &mut Responder, socket: &Connection<'_>) {
        let job = match self.is_in_context(task, thread) {
            true => self.work(task.pid, thread).filter(|work| self.open.get(work) == Some(&true)),
            false => Some(thread.job).filter(|job| *job != 0),
        };
        if thread.has_called {
            self.processes.at(task.pid).has_workers = true;
        }
        thread.next_turn();
        if let Some(job) = job.filter(|_| !is_multiplexed(socket.protocol)) {
            *self.responding.at(socket.links.link.correlation_id) = job;
        }
    }

    /// Returns the job for the calls of a thread that seems to block for this request.
    pub(super) fn blocking_job(&mut self, request: u64, last_id: &mut u64) -> u64 {
        let job = self.blocking.at(request);
        if *job == 0 {
            *job = next_correlation_id(last_id);
        }
        *job
    }

    /// Records that no thread has blocked for this request after all.
    pub(super) fn drop_blocking_job(&mut self, request: u64) {
        self.blocking.remove(&request);
    }

    /// Returns the correlation ID for a request that a thread of an event loop sends to another server, if it
    /// is a worker or runs a task. `is_moving` is whether the process moves work between threads.
    pub(super) fn choose(
        &mut self,
        task: Task,
        thread: &mut Responder,
        is_moving: bool,
        last_id: &mut u64,
    ) -> Option<u64> {
        if self.is_in_context(task, thread) {
            return Some(self.begin_work(task.pid, thread, last_id));
        }
        if !is_moving
            || !self.processes.touch(&task.pid).is_some_and(|known| known.has_workers && known.doubt == 0)
        {
            return None;
        }
        if thread.job == 0 {
            thread.job = next_correlation_id(last_id);
        }
        Some(thread.job)
    }

    /// Handles a thread reading the start of another server's response.
    pub(super) fn on_call_returned(&mut self, task: Task, thread: &Responder, socket: &Connection<'_>) {
        // Clients of these protocols have threads of their own.
        if is_multiplexed(socket.protocol) {
            return;
        }
        let Some(caller) = socket.links.caller else { return };
        let doubt = &mut self.processes.at(task.pid).doubt;
        *doubt = if caller == (task.thread, thread.turn) { doubt.saturating_sub(1) } else { DOUBT };
    }

    /// Adds the ID of the job that responded to a completed request.
    pub(super) fn link(&mut self, request: &mut ProcessRequest) {
        if request.point == ObservationPoint::ServerProcess
            && let Some(job) = self.on_request_done(request.inferred_correlation_id)
        {
            request.correlation_ids[1] = job;
        }
    }

    /// Ends a request, and returns the job that responded to it.
    pub(super) fn on_request_done(&mut self, correlation_id: u64) -> Option<u64> {
        self.open.remove(&correlation_id);
        let blocking = self.blocking.remove(&correlation_id);
        let job = self.responding.remove(&correlation_id).or(blocking)?;
        self.open.remove(&job);
        Some(job)
    }

    pub(super) fn remove(&mut self, pid: u32) {
        self.processes.remove(&pid);
    }

    /// Whether a thread may still be in the context that it entered last. It is not if the context has been
    /// freed, or entered by another thread.
    fn is_in_context(&self, task: Task, thread: &mut Responder) -> bool {
        let is_own = |context: &Context| context.thread == task.thread;
        if thread.context != 0 && !self.contexts.get(&(task.pid, thread.context)).is_some_and(is_own) {
            (thread.context, thread.request) = (0, 0);
        }
        thread.context != 0
    }

    /// The open request or job that a thread's callback works on.
    fn work(&self, pid: u32, thread: &Responder) -> Option<u64> {
        let inherited = self.contexts.get(&(pid, thread.context)).map_or(0, |context| context.work);
        [thread.request, inherited].into_iter().find(|work| self.open.get(work).is_some())
    }

    /// Like [`Self::work`], but begins a job if there is none.
    fn begin_work(&mut self, pid: u32, thread: &Responder, last_id: &mut u64) -> u64 {
        self.work(pid, thread).unwrap_or_else(|| {
            let job = next_correlation_id(last_id);
            *self.open.at(job) = true;
            self.contexts.at((pid, thread.context)).work = job;
            job
        })
    }

    fn end_job(&mut self, pid: u32, context: u64) {
        let work = std::mem::take(&mut self.contexts.at((pid, context)).work);
        if self.open.get(&work) == Some(&true) {
            self.open.remove(&work);
        }
    }
}

impl Responder {
    /// Records a request to another server.
    pub(super) fn on_call(&mut self, task: Task, socket: &mut Connection<'_>) {
        self.has_called = true;
        socket.links.caller = Some((task.thread, self.turn));
    }

    fn next_turn(&mut self) {
        (self.turn, self.has_called, self.job) = (self.turn.wrapping_add(1), false, 0);
    }
}

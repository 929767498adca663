//! Follows requests into thread pools.
//!
//! A handler thread reads a request, queues a job and wakes a worker. The worker sends requests to other
//! servers and wakes the handler when the result is ready. The first wakeup is only a hint: another worker
//! may take the job first, and busy workers take jobs without being woken. The second wakeup shows whose job
//! it was.
//!
//! A worker's requests therefore carry the correlation ID of a job, not of a request. When the request
//! completes, its row gets the job's ID as its second one, provided that the job is proven to belong to it:
//!
//! * The worker woke the handler, and the handler was asleep during the worker's request. Threads also wake
//!   each other for locks, but then both were running a moment before.
//! * The job's workers woke no other handler in this way, and none of them is still waiting for a server.
//!
//! All workers woken by one handler share a job. If a worker was not woken, the start of its job is unknown,
//! so only its last request is linked. Jobs that no handler waits for stay unlinked. Their end cannot be
//! observed, so in a process with such jobs both wakeups must agree.
//!
//! The kernel reports wakeups only for processes that appear to have such a pool: the process has received
//! requests, and a thread without a correlation ID sends a request to another server.

use metaflow_schema::enums::ObservationPoint;
use rustc_hash::{FxHashMap, FxHashSet};

use super::next_correlation_id;
use super::threads::{Thread, Threads};
use crate::ebpf::events::Task;
use crate::ebpf::recent_map::RecentMap;
use crate::ebpf::request::ProcessRequest;

/// Maximum number of tracked processes.
const PROCESSES_MAX: usize = 16_384;
/// After a job that no handler waited for, a process is assumed to have more of them for this long.
const UNAWAITED_NS: u64 = 5_000_000_000;

/// One thread waking another in the same process. Times are monotonic nanoseconds.
#[derive(Debug, Clone, Copy)]
pub(crate) struct Wakeup {
    pub(crate) time: u64,
    pub(crate) waker: Task,
    pub(crate) woken: Task,
    /// When the woken thread last used a socket, or 0 if it has not.
    pub(crate) woken_transfer_at: u64,
}

/// Tracks the processes that serve requests, those with a thread pool, and the jobs in these pools.
#[derive(Debug, Default)]
pub(super) struct ThreadPools {
    serving: FxHashSet<u32>,
    /// Processes with a pool, each with the time until which it may have unawaited jobs.
    pools: FxHashMap<u32, u64>,
    new: Vec<u32>,
    requests: RecentMap<u64, Request>,
    jobs: RecentMap<u64, Job>,
}

/// A request whose handler has woken workers or been woken by them.
#[derive(Debug, Default)]
struct Request {
    /// The job of the workers that it woke, or 0 if none.
    assigned_job: u64,
    /// The job that delivered the last result, or 0 if none.
    completed_job: u64,
    /// Whether a result came from a job other than `assigned_job`. If so, the workers that it woke may have
    /// picked up other requests' jobs.
    is_mixed: bool,
    /// Whether a worker has woken its handler, for any reason.
    has_waited: bool,
}

#[derive(Debug, Default)]
struct Job {
    /// Number of requests that its workers have sent, and number of workers awaiting a response.
    calls: u32,
    waiting: u32,
    /// The request that received its result, or 0 if none has yet.
    owner: u64,
    /// Whether another request also received its result.
    is_disputed: bool,
    /// Whether the request that submitted it has completed.
    is_over: bool,
}

/// A thread's pool-related state. Times are monotonic nanoseconds.
#[derive(Debug, Default)]
pub(super) struct PoolThread {
    /// When it last woke another thread or was woken.
    awake_at: u64,
    /// The job that it was woken for, or 0 if none.
    assigned_job: u64,
    /// The job of its last outgoing request, or 0 if none.
    job: u64,
    /// The midpoint of that request, or its start while it is pending.
    call_at: u64,
    is_waiting: bool,
    /// Whether it sends requests for jobs rather than for a request that it read itself.
    pub(super) has_jobs: bool,
    /// Whether it has delivered a result to the handler that woke it, which shows that it has no work of its
    /// own.
    is_worker: bool,
}

impl ThreadPools {
    /// Handles a thread receiving a request.
    pub(super) fn on_incoming_request(&mut self, pid: u32, thread: &mut Thread) {
        self.stop_waiting(&mut thread.pool);
        thread.pool = PoolThread::default();
        if self.serving.len() >= PROCESSES_MAX && !self.serving.contains(&pid) {
            self.serving.clear();
        }
        self.serving.insert(pid);
    }

    /// Handles a thread starting a request to another server. `last_id` is the last allocated correlation
    /// ID.
    pub(super) fn on_outgoing_request(&mut self, pid: u32, thread: &mut Thread, now: u64, last_id: &mut u64) {
        if thread.correlation_id != 0 && !thread.pool.has_jobs || !self.serving.contains(&pid) {
            return;
        }
        if self.pools.len() < PROCESSES_MAX && !self.pools.contains_key(&pid) {
            self.pools.insert(pid, 0);
            self.new.push(pid);
        }
        let worker = &mut thread.pool;
        self.stop_waiting(worker);
        worker.job = match self.jobs.get(&worker.assigned_job) {
            Some(job) if !job.is_over => worker.assigned_job,
            _ if worker.is_worker => next_correlation_id(last_id),
            _ => 0,
        };
        (thread.correlation_id, worker.has_jobs, worker.call_at) = (worker.job, true, now);
        if worker.job != 0 {
            let job = self.jobs.at(worker.job);
            job.calls = job.calls.saturating_add(1);
            job.waiting += 1;
            worker.is_waiting = true;
        }
    }

    /// Handles a thread reading another server's response.
    pub(super) fn on_response(&mut self, worker: &mut PoolThread, now: u64) {
        if worker.is_waiting {
            worker.call_at = worker.call_at.midpoint(now);
            self.stop_waiting(worker);
        }
    }

    fn stop_waiting(&mut self, worker: &mut PoolThread) {
        if std::mem::take(&mut worker.is_waiting) {
            let job = self.jobs.at(worker.job);
            job.waiting = job.waiting.saturating_sub(1);
        }
    }

    /// Handles a request's handler waking a thread.
    fn assign_job(&mut self, correlation_id: u64, worker: &mut PoolThread, last_id: &mut u64) {
        let request = self.requests.at(correlation_id);
        if request.assigned_job == 0 {
            request.assigned_job = next_correlation_id(last_id);
            self.jobs.at(request.assigned_job);
        }
        // A worker that is on another job may have been waiting for a lock, or may have finished that job.
        let is_open = |job: &Job| !job.is_over && job.owner == 0;
        let is_other = |job: &u64| *job != request.assigned_job && self.jobs.get(job).is_some_and(is_open);
        worker.assigned_job =
            if [worker.assigned_job, worker.job].iter().any(is_other) { 0 } else { request.assigned_job };
    }

    /// Handles a worker waking a handler that was waiting for it.
    fn deliver(&mut self, correlation_id: u64, worker: &mut PoolThread) {
        let (request, job) = (self.requests.at(correlation_id), self.jobs.at(worker.job));
        job.is_disputed |= job.owner != 0 && job.owner != correlation_id;
        job.owner = correlation_id;
        worker.is_worker |= worker.job == request.assigned_job;
        worker.assigned_job = 0;
        request.is_mixed |= worker.job != request.assigned_job;
        if worker.is_worker {
            request.completed_job = worker.job;
        }
    }

    /// Adds its job's correlation ID to a completed request, if the job is proven to belong to it.
    pub(super) fn link(&mut self, call: &mut ProcessRequest, now: u64) {
        if call.point != ObservationPoint::ServerProcess {
            return;
        }
        let Some(unawaited_until) = self.pools.get_mut(&call.server_pid) else { return };
        let Some(request) = self.requests.remove(&call.inferred_correlation_id) else { return };
        let Request { assigned_job, completed_job, is_mixed, has_waited } = request;
        if assigned_job != 0 {
            self.jobs.at(assigned_job).is_over = true;
        }
        if !has_waited {
            *unawaited_until = now.saturating_add(UNAWAITED_NS);
        }
        // Removing the job ensures that no worker continues with it.
        let Some(job) = self.jobs.remove(&completed_job) else { return };
        let is_last_call = job.calls == 1 && now >= *unawaited_until;
        if !job.is_disputed && job.waiting == 0 && (is_last_call || !is_mixed) {
            call.correlation_ids[1] = completed_job;
        }
    }

    pub(super) fn remove(&mut self, pid: u32) {
        self.serving.remove(&pid);
        self.pools.remove(&pid);
    }

    /// Returns the processes found to have a pool since the last call.
    pub(super) fn take_new(&mut self) -> Vec<u32> {
        std::mem::take(&mut self.new)
    }

    pub(super) fn on_wakeup(&mut self, wakeup: Wakeup, threads: &mut Threads, last_id: &mut u64) {
        let Wakeup { time, waker, woken, woken_transfer_at } = wakeup;
        // For each thread: the request that it is handling, and when it last took part in a wakeup.
        let [(of_waker, _), (of_woken, awake_at)] = [waker, woken].map(|task| {
            let thread = threads.at(task);
            let awake_at = std::mem::replace(&mut thread.pool.awake_at, time);
            ((thread.request_socket != 0).then_some(thread.correlation_id), awake_at)
        });
        match (of_waker, of_woken) {
            // A worker in the middle of a call was waiting for a lock.
            (Some(_), None) if threads.at(woken).pool.is_waiting => {}
            (Some(correlation_id), None) => {
                self.assign_job(correlation_id, &mut threads.at(woken).pool, last_id);
            }
            (None, Some(correlation_id)) => {
                let worker = &mut threads.at(waker).pool;
                self.requests.at(correlation_id).has_waited = true;
                let asleep_since = awake_at.max(woken_transfer_at);
                if worker.job != 0 && !worker.is_waiting && asleep_since <= worker.call_at {
                    self.deliver(correlation_id, worker);
                }
            }
            (Some(_), Some(_)) | (None, None) => {}
        }
    }
}

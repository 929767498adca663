//! Follows requests to the threads of a pool.
//!
//! A handler thread reads a request, queues a job and wakes a worker. The worker asks other servers, and
//! wakes the handler when the result is there. The first wake is only a hint: another worker may be quicker
//! to take the job, and busy workers take jobs without being woken. The second one shows whose job it was.
//!
//! So what a worker asks carries the number of a job, not that of a request. When the request is answered,
//! its row gets the job's number as its second one, if the job has proved to be its own:
//!
//! * The worker woke the handler, and the handler had slept while the worker asked. Threads also wake each
//!   other for locks, but then both were running a moment before.
//! * The job's workers woke no other handler in this way, and none of them still waits for a server.
//!
//! All workers that one handler wakes share a job. Where nobody woke the worker, it is not known when its job
//! began, so only the last thing that it asked is linked. Jobs that nobody waits for stand alone. Their end
//! cannot be seen, so in a process that has such jobs both wakes must agree.
//!
//! The kernel reports who wakes whom only for processes that seem to have such a pool: a thread that works
//! for no request asks another server, and the process has got requests.

use metaflow_schema::enums::ObservationPoint;
use rustc_hash::{FxHashMap, FxHashSet};

use super::threads::{Recent, Thread};
use super::{Call, Sockets, next_trace};
use crate::events::Task;

/// Most processes to remember.
const PROCESSES_MAX: usize = 16_384;
/// For so long after a job that nobody waited for, a process is taken to have more of them.
const UNAWAITED_NS: u64 = 5_000_000_000;

/// Processes that serve requests, those that have a pool of threads, and the jobs in these.
#[derive(Debug, Default)]
pub(super) struct ThreadPools {
    serving: FxHashSet<u32>,
    /// Processes with a pool, each with the time until which it may have jobs that nobody waits for.
    known: FxHashMap<u32, u64>,
    new: Vec<u32>,
    requests: Recent<u64, Request>,
    jobs: Recent<u64, Job>,
}

/// A request whose handler has woken workers, or was woken by them.
#[derive(Debug, Default)]
struct Request {
    /// The job of the workers that it woke; 0: none.
    given: u64,
    /// The job whose result came last; 0: none.
    done: u64,
    /// Whether a result came from another job than `given`. Then the workers that it woke may have found
    /// jobs of other requests.
    is_mixed: bool,
    /// Whether its handler was woken by a worker, for whatever reason.
    has_waited: bool,
}

#[derive(Debug, Default)]
struct Job {
    /// How often its workers have asked a server, and how many of them wait for one.
    calls: u32,
    waiting: u32,
    /// The request that got its result; 0: none yet.
    owner: u64,
    /// Another request got its result, too.
    is_disputed: bool,
    /// The request that gave it is answered.
    is_over: bool,
}

/// What a thread has to do with a pool. Times are monotonic, in nanoseconds.
#[derive(Debug, Default)]
pub(super) struct PoolThread {
    /// When it last woke another thread, or was woken.
    awake_at: u64,
    /// The job that it was woken for; 0: none.
    given: u64,
    /// The job for which it asked last; 0: none.
    job: u64,
    /// The middle of that call, or its beginning while there is no answer.
    call_at: u64,
    is_waiting: bool,
    /// It asks for jobs, not for a request that it has read itself.
    has_jobs: bool,
    /// It has brought a result to the handler that woke it, so it is no thread with work of its own.
    is_worker: bool,
}

impl ThreadPools {
    /// A thread got a request.
    pub(super) fn serves(&mut self, pid: u32, thread: &mut Thread) {
        self.stop_waiting(&mut thread.pool);
        thread.pool = PoolThread::default();
        if self.serving.len() >= PROCESSES_MAX && !self.serving.contains(&pid) {
            self.serving.clear();
        }
        self.serving.insert(pid);
    }

    /// A thread begins to ask another server. `last_trace` is the last number that was given out.
    pub(super) fn asks(&mut self, pid: u32, thread: &mut Thread, now: u64, last_trace: &mut u64) {
        if thread.trace != 0 && !thread.pool.has_jobs || !self.serving.contains(&pid) {
            return;
        }
        if self.known.len() < PROCESSES_MAX && !self.known.contains_key(&pid) {
            self.known.insert(pid, 0);
            self.new.push(pid);
        }
        let worker = &mut thread.pool;
        self.stop_waiting(worker);
        worker.job = match self.jobs.get(&worker.given) {
            Some(job) if !job.is_over => worker.given,
            _ if worker.is_worker => next_trace(last_trace),
            _ => 0,
        };
        (thread.trace, worker.has_jobs, worker.call_at) = (worker.job, true, now);
        if worker.job != 0 {
            let job = self.jobs.at(worker.job);
            job.calls = job.calls.saturating_add(1);
            job.waiting += 1;
            worker.is_waiting = true;
        }
    }

    /// A thread reads the answer of another server.
    pub(super) fn hears(&mut self, worker: &mut PoolThread, now: u64) {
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

    /// The handler of a request woke a thread.
    fn give(&mut self, trace: u64, worker: &mut PoolThread, last_trace: &mut u64) {
        let request = self.requests.at(trace);
        if request.given == 0 {
            request.given = next_trace(last_trace);
            self.jobs.at(request.given);
        }
        // A worker that is at another job may have waited for a lock, or be done with that job.
        let is_open = |job: &Job| !job.is_over && job.owner == 0;
        let is_other = |job: &u64| *job != request.given && self.jobs.get(job).is_some_and(is_open);
        worker.given = if [worker.given, worker.job].iter().any(is_other) { 0 } else { request.given };
    }

    /// A worker woke the handler of a request, which had waited for it.
    fn deliver(&mut self, trace: u64, worker: &mut PoolThread) {
        let (request, job) = (self.requests.at(trace), self.jobs.at(worker.job));
        job.is_disputed |= job.owner != 0 && job.owner != trace;
        job.owner = trace;
        worker.is_worker |= worker.job == request.given;
        worker.given = 0;
        request.is_mixed |= worker.job != request.given;
        if worker.is_worker {
            request.done = worker.job;
        }
    }

    /// Gives a request that has ended the number of its job, if one has proved to be its own.
    pub(super) fn link(&mut self, call: &mut Call, now: u64) {
        if call.point != ObservationPoint::ServerProcess {
            return;
        }
        let Some(unawaited_until) = self.known.get_mut(&call.server_pid) else { return };
        let Some(request) = self.requests.remove(&call.worked_for) else { return };
        let Request { given, done, is_mixed, has_waited } = request;
        if given != 0 {
            self.jobs.at(given).is_over = true;
        }
        if !has_waited {
            *unawaited_until = now.saturating_add(UNAWAITED_NS);
        }
        // No worker goes on with a job that is not known.
        let Some(job) = self.jobs.remove(&done) else { return };
        let is_last_call = job.calls == 1 && now >= *unawaited_until;
        if !job.is_disputed && job.waiting == 0 && (is_last_call || !is_mixed) {
            call.traces[1] = done;
        }
    }

    pub(super) fn remove(&mut self, pid: u32) {
        self.serving.remove(&pid);
        self.known.remove(&pid);
    }
}

impl Sockets {
    /// Processes of which the kernel should tell from now on which thread wakes which.
    pub fn take_thread_pools(&mut self) -> Vec<u32> {
        std::mem::take(&mut self.thread_pools.new)
    }

    /// A thread woke another one of its process.
    pub(super) fn woke(&mut self, now: u64, waker: Task, other: u32) {
        let woken = Task { thread: other, ..waker };
        // Of each: the request that it handles, and when it did something last.
        let [(of_waker, _), (of_woken, asleep_since)] = [waker, woken].map(|task| {
            let thread = self.threads.at(task);
            let awake_at = std::mem::replace(&mut thread.pool.awake_at, now);
            let transfer_at = thread.last().map_or(0, |transfer| transfer.time);
            ((thread.asked != 0).then_some(thread.trace), awake_at.max(transfer_at))
        });
        match (of_waker, of_woken) {
            // A worker in the middle of a call has waited for a lock.
            (Some(_), None) if self.threads.at(woken).pool.is_waiting => {}
            (Some(trace), None) => {
                self.thread_pools.give(trace, &mut self.threads.at(woken).pool, &mut self.trace);
            }
            (None, Some(trace)) => {
                let worker = &mut self.threads.at(waker).pool;
                self.thread_pools.requests.at(trace).has_waited = true;
                if worker.job != 0 && !worker.is_waiting && asleep_since <= worker.call_at {
                    self.thread_pools.deliver(trace, worker);
                }
            }
            (Some(_), Some(_)) | (None, None) => {}
        }
    }
}

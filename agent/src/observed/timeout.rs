//! Runs system calls that an observed process can block indefinitely.
//!
//! No flag or signal interrupts a wait for a process's locks, its memory or its file server. So each thread
//! has a helper thread that makes such calls, and abandons it when a call blocks. Only time that the helper
//! spends asleep counts: waiting for a CPU on a busy host does not.
//!
//! Blocked time is charged to the user who started the process. A user who exhausts their time budget is
//! skipped temporarily, so the delay that one user can cause does not grow with their number of processes.

use std::{
    cell::{Cell, RefCell},
    collections::{HashMap, VecDeque},
    io,
    sync::{
        Arc, Mutex, MutexGuard, PoisonError,
        atomic::{AtomicI32, AtomicU32, AtomicU64, Ordering},
        mpsc::{RecvTimeoutError, SyncSender, sync_channel},
    },
    thread::JoinHandle,
    time::{Duration, Instant},
};

use super::access::real_uid;
use crate::watchdog::{self, ThreadState};

/// How often a waiting thread checks whether its helper is blocked.
const SAMPLE_INTERVAL: Duration = Duration::from_millis(10);
const CALL_TIMEOUT: Duration = Duration::from_secs(1);
/// Each user's burst budget of thread time. The sustained rate is 1/[`TIME_SHARE`].
const BURST_BUDGET: Duration = Duration::from_secs(5);
const TIME_SHARE: u32 = 10;
/// Large reads are charged at about the speed of reading and parsing them.
const LARGE_READ_BYTES: u64 = 1 << 20;
const BYTES_PER_MICROSECOND: u64 = 1_000;
/// Maximum abandoned helpers per calling thread: per account, and in total.
const ACCOUNT_ABANDONED_MAX: usize = 3;
const ABANDONED_MAX: usize = 32;

static SKIPPED_CALLS: AtomicU64 = AtomicU64::new(0);

thread_local! {
    static CALLER: RefCell<Caller> = RefCell::default();
    static IS_HELPER: Cell<bool> = const { Cell::new(false) };
}

/// Number of calls that timed out or were skipped since the agent started.
pub(crate) fn skipped_calls() -> u64 {
    SKIPPED_CALLS.load(Ordering::Relaxed)
}

/// Runs `call`, which process `pid` can block. It should allocate little, since it may never return. Calls
/// within `call` run directly, which saves context switches.
pub(crate) fn run<T: Send + 'static>(pid: u32, call: impl FnOnce() -> T + Send + 'static) -> io::Result<T> {
    if IS_HELPER.get() {
        return Ok(call());
    }
    CALLER.with_borrow_mut(|caller| {
        caller.admit(pid)?;
        caller.run(&AtomicU32::new(pid), call)
    })
}

/// Runs `call` for many processes with a single context switch. Processes that block are omitted from the
/// result.
pub(crate) fn run_each<T: Send + 'static>(pids: &[u32], call: fn(u32) -> T) -> HashMap<u32, T> {
    let mut remaining = VecDeque::from(pids.to_vec());
    let mut results = HashMap::new();
    CALLER.with_borrow_mut(|caller| {
        loop {
            remaining.retain(|pid| caller.admit(*pid).is_ok());
            let count = remaining.len();
            let batch = Arc::new(Mutex::new((std::mem::take(&mut remaining), Vec::new())));
            let current = Arc::new(AtomicU32::new(0));
            let (shared, position) = (Arc::clone(&batch), Arc::clone(&current));
            let work = move || {
                for pid in std::iter::from_fn(|| lock(&shared).0.pop_front()) {
                    position.store(pid, Ordering::Relaxed);
                    let result = call(pid);
                    lock(&shared).1.push((pid, result));
                }
            };
            let is_complete = caller.run(&current, work).is_ok();
            let (rest, done) = std::mem::take(&mut *lock(&batch));
            results.extend(done);
            if is_complete || rest.len() == count {
                break;
            }
            remaining = rest;
        }
    });
    results
}

/// Charges a read to the user of the process, so that one user's large files cannot keep a thread busy.
pub(super) fn charge_bytes(pid: u32, bytes: u64) -> io::Result<()> {
    if bytes < LARGE_READ_BYTES || IS_HELPER.get() {
        return Ok(());
    }
    CALLER.with_borrow_mut(|caller| {
        caller.admit(pid)?;
        caller.charge(account(pid), Duration::from_micros(bytes / BYTES_PER_MICROSECOND));
        Ok(())
    })
}

fn lock<T>(mutex: &Mutex<T>) -> MutexGuard<'_, T> {
    mutex.lock().unwrap_or_else(PoisonError::into_inner)
}

/// The UID that is charged for a process. One user may own 65,536 subordinate UIDs, so high UIDs are grouped.
fn account(pid: u32) -> u32 {
    real_uid(pid).map_or(u32::MAX, |uid| if uid <= 0xffff { uid } else { uid & !0xffff })
}

fn skip() -> io::Error {
    SKIPPED_CALLS.fetch_add(1, Ordering::Relaxed);
    io::Error::new(io::ErrorKind::TimedOut, "the process or its user blocks reads")
}

type Job = Box<dyn FnOnce() + Send>;

struct Helper {
    jobs: SyncSender<Job>,
    /// 0 until the thread runs.
    thread_id: Arc<AtomicI32>,
    thread: JoinHandle<()>,
}

impl Helper {
    /// The thread inherits the caller's priority, and ends when this is dropped.
    fn start() -> io::Result<Self> {
        let (jobs, queue) = sync_channel::<Job>(1);
        let thread_id = Arc::new(AtomicI32::new(0));
        let own_id = Arc::clone(&thread_id);
        let thread = std::thread::Builder::new().name("reader".to_owned()).spawn(move || {
            IS_HELPER.set(true);
            own_id.store(rustix::thread::gettid().as_raw_nonzero().get(), Ordering::Relaxed);
            queue.into_iter().for_each(|job| job());
        })?;
        Ok(Self { jobs, thread_id, thread })
    }

    fn is_blocked(&self) -> bool {
        ThreadState::of(self.thread_id.load(Ordering::Relaxed)).is_some_and(|state| state.is_blocked)
    }
}

struct Abandoned {
    pid: u32,
    account: u32,
    thread: JoinHandle<()>,
}

/// The state of one calling thread.
#[derive(Default)]
struct Caller {
    helper: Option<Helper>,
    abandoned: Vec<Abandoned>,
    /// When each account's time budget will be fully refilled.
    refilled_at: HashMap<u32, Instant>,
}

impl Caller {
    fn admit(&mut self, pid: u32) -> io::Result<()> {
        let now = Instant::now();
        self.abandoned.retain(|abandoned| !abandoned.thread.is_finished());
        self.refilled_at.retain(|_, at| *at > now);
        if self.abandoned.is_empty() && !self.refilled_at.values().any(|at| is_exhausted(*at, now)) {
            return Ok(());
        }
        let account = account(pid);
        let of_account = self.abandoned.iter().filter(|abandoned| abandoned.account == account).count();
        let is_refused = self.abandoned.iter().any(|abandoned| abandoned.pid == pid)
            || of_account >= ACCOUNT_ABANDONED_MAX
            || (self.abandoned.len() >= ABANDONED_MAX && account != 0)
            || self.refilled_at.get(&account).is_some_and(|at| is_exhausted(*at, now));
        if is_refused { Err(skip()) } else { Ok(()) }
    }

    /// Charges `time` to an account and returns whether its budget is exhausted.
    fn charge(&mut self, account: u32, time: Duration) -> bool {
        let now = Instant::now();
        let at = self.refilled_at.entry(account).or_insert(now);
        *at = now.max(*at) + time * TIME_SHARE;
        is_exhausted(*at, now)
    }

    /// `current` is the process that `call` is working on.
    fn run<T: Send + 'static>(
        &mut self,
        current: &AtomicU32,
        call: impl FnOnce() -> T + Send + 'static,
    ) -> io::Result<T> {
        let helper = self.helper.take().map_or_else(Helper::start, Ok)?;
        let (reply, result) = sync_channel(1);
        let job = move || drop(reply.send(watchdog::catch_panic(call)));
        helper.jobs.send(Box::new(job)).map_err(|_| io::Error::other("the helper thread has ended"))?;
        let (mut pid, mut blocked) = (0, Duration::ZERO);
        loop {
            watchdog::beat();
            match result.recv_timeout(SAMPLE_INTERVAL) {
                Err(RecvTimeoutError::Timeout) if !helper.is_blocked() => continue,
                Err(RecvTimeoutError::Timeout) => {}
                result => {
                    self.helper = Some(helper);
                    return result.ok().flatten().ok_or_else(|| io::Error::other("the call panicked"));
                }
            }
            if std::mem::replace(&mut pid, current.load(Ordering::Relaxed)) != pid {
                blocked = Duration::ZERO;
            }
            blocked += SAMPLE_INTERVAL;
            let account = account(pid);
            let is_exhausted = self.charge(account, SAMPLE_INTERVAL);
            if blocked >= CALL_TIMEOUT {
                tracing::warn!(pid, uid = account, "a read from a process blocks: skipping the process");
            } else if !is_exhausted {
                continue;
            }
            self.abandoned.push(Abandoned { pid, account, thread: helper.thread });
            return Err(skip());
        }
    }
}

fn is_exhausted(refilled_at: Instant, now: Instant) -> bool {
    refilled_at > now + BURST_BUDGET * TIME_SHARE
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_blocked_process_is_skipped_until_its_call_returns() {
        let (pid, parent) = (std::process::id(), std::os::unix::process::parent_id());
        let (release, blocked) = sync_channel::<()>(0);
        assert_eq!(run(pid, move || blocked.recv()).unwrap_err().kind(), io::ErrorKind::TimedOut);
        assert!(run(pid, || ()).is_err() && skipped_calls() >= 2);
        assert!(run(parent, || ()).is_ok(), "other processes are still read");
        drop(release);
        while run(pid, || ()).is_err() {
            std::thread::yield_now();
        }
    }

    #[test]
    fn a_batch_continues_after_a_process_that_blocks() {
        let call = |pid| {
            while std::hint::black_box(pid) == 2 {
                std::thread::park();
            }
            pid * 10
        };
        assert_eq!(run_each(&[1, 2, 3], call), HashMap::from([(1, 10), (3, 30)]));
    }

    #[test]
    fn a_call_that_is_slow_without_blocking_completes() {
        let end = Instant::now() + CALL_TIMEOUT * 3 / 2;
        assert!(run(std::process::id(), move || while Instant::now() < end {}).is_ok());
    }

    #[test]
    fn a_user_without_allowance_is_skipped_and_others_are_not() {
        let (pid, exited) = (std::process::id(), u32::MAX);
        assert!(charge_bytes(pid, 6 << 30).is_ok());
        assert!(run(pid, || ()).is_err() && charge_bytes(pid, 1 << 20).is_err());
        assert!(run(exited, || ()).is_ok());
    }
}

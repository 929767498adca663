//! Terminates the agent when it can no longer work, so that its supervisor restarts it.
//!
//! The watchdog runs on a dedicated thread, shares no runtime, and never blocks on logging or disk I/O. It
//! exits the process when
//!
//! * a thread or task panics outside of [`catch_panic`],
//! * a thread stops making progress (`threads`),
//! * the agent exceeds `limiter.memory_max`, or
//! * the shutdown after SIGTERM takes too long.
//!
//! The reason goes to a file, and the next run reports it to the nodes (`last_failure`). After repeated
//! failures that run is in safe mode: it opens no files for processes of users other than root, so that a
//! crafted file cannot keep the agent in a crash loop.

mod last_failure;
mod panics;
mod threads;

use std::{
    path::PathBuf,
    sync::{
        Mutex, OnceLock, PoisonError,
        atomic::{AtomicBool, AtomicU64, Ordering},
        mpsc::sync_channel,
    },
    time::{Duration, Instant},
};

use anyhow::Context as _;
use tokio::signal::unix::{Signal, SignalKind, signal};
use tokio_util::sync::CancellationToken;

use self::last_failure::LastFailure;
pub(crate) use self::threads::{ThreadState, beat, idle, watch};
use crate::metrics::usage::{self, Memory};
pub(crate) use metaflow_protocols::{catch_panic, take_caught_panics};

const CHECK_INTERVAL: Duration = Duration::from_millis(200);
/// A stalled thread is reported after `STALL_WARNING` and terminates the agent after `STALL_TIMEOUT`. The
/// timeout is long because a restart does not help with a disk that is merely slow.
const STALL_WARNING: Duration = Duration::from_secs(15);
const STALL_TIMEOUT: Duration = Duration::from_secs(120);
/// Less than the 20 s after which the shipped systemd unit and DaemonSet send SIGKILL.
const SHUTDOWN_TIMEOUT: Duration = Duration::from_secs(15);
/// How long the exit waits for the reason to be logged and saved.
const RECORD_TIMEOUT: Duration = Duration::from_secs(2);
/// How long a failure of the previous run is reported, and safe mode lasts.
const PROBATION: Duration = Duration::from_secs(3_600);
/// The agent needs this much to start, so a lower `limiter.memory_max` only sheds load.
const MEMORY_LIMIT_MIN: u64 = 128 << 20;

static FAILURE: OnceLock<String> = OnceLock::new();
static PROBLEM: Mutex<String> = Mutex::new(String::new());
static IS_SAFE_MODE: AtomicBool = AtomicBool::new(false);
static MEMORY_LIMIT: AtomicU64 = AtomicU64::new(u64::MAX);

/// The running watchdog.
#[derive(Debug)]
pub struct Watchdog {
    stop: CancellationToken,
    failure_file: Option<PathBuf>,
    thread: std::thread::JoinHandle<()>,
}

impl Watchdog {
    /// Starts the thread, once per process. Failures are remembered in `data_dir` if there is one.
    pub fn start(data_dir: Option<PathBuf>) -> anyhow::Result<Self> {
        panics::set_hook();
        let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build()?;
        let signals = {
            let _context = runtime.enter();
            [signal(SignalKind::terminate())?, signal(SignalKind::interrupt())?]
        };
        let failure_file = data_dir.map(|directory| directory.join(last_failure::FILE));
        let previous = failure_file.as_deref().and_then(LastFailure::read);
        if let Some(previous) = &previous {
            tracing::warn!("{previous}");
            IS_SAFE_MODE.store(previous.needs_safe_mode(), Ordering::Relaxed);
        }
        let stop = CancellationToken::new();
        let state = State { failure_file: failure_file.clone(), previous, stop: stop.clone() };
        let thread = std::thread::Builder::new()
            .name("watchdog".to_owned())
            .spawn(move || runtime.block_on(state.run(signals)))
            .context("failed to start the watchdog thread")?;
        Ok(Self { stop, failure_file, thread })
    }

    /// Canceled by SIGTERM or Ctrl-C. A second signal ends the process immediately.
    pub fn stop_token(&self) -> CancellationToken {
        self.stop.clone()
    }

    /// Call before the process exits. Does not return after a failure.
    pub fn finish(self) {
        if FAILURE.get().is_some() {
            self.thread.join().ok();
        } else if let Some(file) = self.failure_file.filter(|_| self.stop.is_cancelled()) {
            // A restart by an operator clears the failure report and safe mode.
            std::fs::remove_file(file).ok();
        }
    }
}

/// Makes the watchdog terminate the agent. Only the first reason is kept.
pub(crate) fn fail(reason: String) {
    FAILURE.set(reason).ok();
}

/// A stalled thread or a recent failure, for operators. Empty if there is none.
pub(crate) fn problem() -> String {
    PROBLEM.lock().unwrap_or_else(PoisonError::into_inner).clone()
}

pub(crate) fn is_safe_mode() -> bool {
    IS_SAFE_MODE.load(Ordering::Relaxed)
}

pub(crate) fn set_memory_limit(bytes: u64) {
    MEMORY_LIMIT.store(bytes.max(MEMORY_LIMIT_MIN), Ordering::Relaxed);
}

/// Bytes that the agent can allocate before the watchdog terminates it.
pub(crate) fn memory_headroom() -> u64 {
    headroom(usage::memory(), MEMORY_LIMIT.load(Ordering::Relaxed))
}

/// A restart does not shrink the ring buffers shared with the kernel. They count for at most half of the
/// limit, so that oversized rings cause load shedding rather than a crash loop.
fn headroom(memory: Memory, limit: u64) -> u64 {
    let heap = memory.resident.saturating_sub(memory.shared);
    limit.saturating_sub(heap + memory.shared.min(limit / 2))
}

struct State {
    failure_file: Option<PathBuf>,
    previous: Option<LastFailure>,
    stop: CancellationToken,
}

impl State {
    async fn run(mut self, [mut terminate, mut interrupt]: [Signal; 2]) {
        let started = Instant::now();
        let mut stopping_since = None;
        loop {
            let is_signaled = tokio::select! {
                _ = terminate.recv() => true,
                _ = interrupt.recv() => true,
                () = tokio::time::sleep(CHECK_INTERVAL) => false,
            };
            if is_signaled {
                if stopping_since.replace(Instant::now()).is_some() {
                    std::process::exit(130);
                }
                self.stop.cancel();
            }
            if started.elapsed() >= PROBATION && self.previous.take().is_some() {
                IS_SAFE_MODE.store(false, Ordering::Relaxed);
                if let Some(file) = self.failure_file.clone() {
                    in_background(move || drop(std::fs::remove_file(file)));
                }
            }
            self.check(stopping_since);
            if let Some(reason) = FAILURE.get() {
                self.exit(reason);
            }
        }
    }

    fn check(&self, stopping_since: Option<Instant>) {
        if memory_headroom() == 0 {
            let (used, limit) = (usage::memory().resident >> 20, MEMORY_LIMIT.load(Ordering::Relaxed) >> 20);
            fail(format!("it used {used} MiB, more than limits.memory_max allows ({limit} MiB)"));
        }
        if stopping_since.is_some_and(|since| since.elapsed() >= SHUTDOWN_TIMEOUT) {
            fail(format!("it did not shut down within {SHUTDOWN_TIMEOUT:?}"));
        }
        let problem = match threads::longest_stall(CHECK_INTERVAL) {
            Some((name, stall)) if stall >= STALL_WARNING => {
                if stall >= STALL_TIMEOUT {
                    fail(format!("the {name} thread made no progress for {STALL_TIMEOUT:?}"));
                }
                format!("the {name} thread is stuck; the agent exits if that lasts {STALL_TIMEOUT:?}")
            }
            _ => self.previous.as_ref().map(ToString::to_string).unwrap_or_default(),
        };
        *PROBLEM.lock().unwrap_or_else(PoisonError::into_inner) = problem;
    }

    /// An orderly shutdown would wait for the failed thread. The spool is safe to abandon at any time.
    fn exit(&self, reason: &'static str) -> ! {
        // A slow shutdown is reported, but does not indicate a crash loop.
        let previous = self.previous.as_ref().filter(|_| !self.stop.is_cancelled());
        let count = previous.map_or(0, |previous| previous.count).saturating_add(1);
        let file = self.failure_file.clone();
        let (done, recorded) = sync_channel::<()>(0);
        let also_done = done.clone();
        // Either the disk or logging may be blocked.
        in_background(move || {
            let failure = LastFailure { count, reason: reason.to_owned() };
            if let Some(Err(error)) = file.map(|file| failure.write(&file)) {
                tracing::warn!(%error, "failed to save the reason for the exit");
            }
            drop(done);
        });
        in_background(move || {
            tracing::error!("the agent exits: {reason}");
            drop(also_done);
        });
        recorded.recv_timeout(RECORD_TIMEOUT).ok();
        std::process::exit(1)
    }
}

fn in_background(work: impl FnOnce() + Send + 'static) {
    std::thread::Builder::new().spawn(work).ok();
}

#[cfg(test)]
mod tests;

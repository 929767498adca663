//! Finds threads that have stopped making progress.
//!
//! A stall is the time that a thread has spent blocked or running since its last heartbeat. Time spent
//! waiting for a CPU is excluded, so an overloaded host causes no stalls. Blocked time is measured in checks
//! rather than clock time, so SIGSTOP, a frozen cgroup or a suspend, which also pause the checks, cause none
//! either.

use std::{
    cell::RefCell,
    sync::{
        Arc, Mutex, PoisonError, Weak,
        atomic::{AtomicBool, Ordering},
    },
    time::Duration,
};

use crate::metrics::usage;

/// Missed heartbeats tolerated before `/proc` is read. Healthy threads send one every second.
const GRACE_CHECKS: u32 = 10;

static THREADS: Mutex<Vec<Entry>> = Mutex::new(Vec::new());

thread_local! {
    static CURRENT: RefCell<Weak<Progress>> = const { RefCell::new(Weak::new()) };
}

#[derive(Debug, Default)]
struct Progress {
    has_beaten: AtomicBool,
    is_idle: AtomicBool,
}

/// The thread is watched until this is dropped.
#[derive(Debug)]
#[must_use]
pub(crate) struct Watched {
    _progress: Arc<Progress>,
}

/// Watches the current thread, which must call [`beat`] regularly from now on.
pub(crate) fn watch(name: &'static str) -> Watched {
    let progress = Arc::<Progress>::default();
    CURRENT.set(Arc::downgrade(&progress));
    let id = rustix::thread::gettid().as_raw_nonzero().get();
    let mut threads = THREADS.lock().unwrap_or_else(PoisonError::into_inner);
    threads.retain(|entry| entry.progress.strong_count() > 0);
    threads.push(Entry { name, id, progress: Arc::downgrade(&progress), stall: Stall::default() });
    Watched { _progress: progress }
}

/// Records that the current thread has made progress.
pub(crate) fn beat() {
    if let Some(progress) = CURRENT.with_borrow(Weak::upgrade) {
        progress.has_beaten.store(true, Ordering::Relaxed);
    }
}

/// Runs `wait` with the thread marked as idle, so that it can block indefinitely without counting as stalled.
pub(crate) fn idle<T>(wait: impl FnOnce() -> T) -> T {
    let Some(progress) = CURRENT.with_borrow(Weak::upgrade) else { return wait() };
    progress.is_idle.store(true, Ordering::Relaxed);
    let work = wait();
    progress.has_beaten.store(true, Ordering::Relaxed);
    progress.is_idle.store(false, Ordering::Relaxed);
    work
}

/// Checks all threads, `interval` after the last check.
pub(super) fn longest_stall(interval: Duration) -> Option<(&'static str, Duration)> {
    let mut threads = THREADS.lock().unwrap_or_else(PoisonError::into_inner);
    let stalls = threads.iter_mut().filter_map(|Entry { name, id, progress, stall }| {
        let progress = progress.upgrade()?;
        if progress.has_beaten.swap(false, Ordering::Relaxed) || progress.is_idle.load(Ordering::Relaxed) {
            *stall = Stall::default();
            return None;
        }
        Some((*name, stall.extend(interval, || ThreadState::of(*id))))
    });
    stalls.max_by_key(|(_, stall)| *stall)
}

struct Entry {
    name: &'static str,
    id: i32,
    progress: Weak<Progress>,
    stall: Stall,
}

/// What the scheduler reports about a thread of this process.
#[derive(Debug, Clone, Copy)]
pub(crate) struct ThreadState {
    /// Neither running nor waiting for a CPU.
    pub(crate) is_blocked: bool,
    cpu_time: Duration,
}

impl ThreadState {
    pub(crate) fn of(thread_id: i32) -> Option<Self> {
        let stat = std::fs::read_to_string(format!("/proc/self/task/{thread_id}/stat")).ok()?;
        let is_blocked = !stat.rsplit_once(") ")?.1.starts_with('R');
        Some(Self { is_blocked, cpu_time: usage::parse_cpu_time(&stat)? })
    }
}

#[derive(Debug, Default)]
struct Stall {
    checks: u32,
    last_cpu_time: Option<Duration>,
    length: Duration,
}

impl Stall {
    /// Records a missed heartbeat and returns the stall's duration so far.
    fn extend(&mut self, interval: Duration, state: impl FnOnce() -> Option<ThreadState>) -> Duration {
        self.checks = self.checks.saturating_add(1);
        if self.checks > GRACE_CHECKS
            && let Some(ThreadState { is_blocked, cpu_time }) = state()
        {
            let used = cpu_time.saturating_sub(self.last_cpu_time.replace(cpu_time).unwrap_or(cpu_time));
            self.length += if is_blocked { interval } else { used };
        }
        self.length
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn blocked_and_spinning_threads_stall_but_starved_ones_do_not() {
        let seconds = |is_blocked, cpu_ms_per_check: u64| {
            let mut stall = Stall::default();
            for check in 0..u64::from(GRACE_CHECKS) + 100 {
                let cpu_time = Duration::from_millis(check * cpu_ms_per_check);
                stall.extend(Duration::from_secs(1), || Some(ThreadState { is_blocked, cpu_time }));
            }
            stall.length.as_secs()
        };
        assert_eq!([seconds(true, 0), seconds(false, 1_000), seconds(false, 10)], [100, 99, 0]);
    }
}

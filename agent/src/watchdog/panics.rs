//! Contains panics of parsers, and reports all others to the watchdog.

use std::{
    cell::Cell,
    panic::{self, AssertUnwindSafe},
    sync::atomic::{AtomicU64, Ordering},
};

/// Caught panics that are not in the metrics yet.
static CAUGHT: AtomicU64 = AtomicU64::new(0);

thread_local! {
    static IS_CATCHING: Cell<bool> = const { Cell::new(false) };
}

/// Runs a parser of untrusted input. If it panics, that is counted and none is returned; the caller must then
/// discard the state that the parser could change.
pub(crate) fn catch_panic<T>(parse: impl FnOnce() -> T) -> Option<T> {
    let was_catching = IS_CATCHING.replace(true);
    let result = panic::catch_unwind(AssertUnwindSafe(parse));
    IS_CATCHING.set(was_catching);
    if result.is_err() {
        CAUGHT.fetch_add(1, Ordering::Relaxed);
    }
    result.ok()
}

pub(crate) fn take_caught_panics() -> u64 {
    CAUGHT.swap(0, Ordering::Relaxed)
}

/// A hook sees the panics of all threads, and those of tasks that nobody awaits.
pub(super) fn set_hook() {
    static SEEN: AtomicU64 = AtomicU64::new(0);
    let default_hook = panic::take_hook();
    panic::set_hook(Box::new(move |info| {
        // Only the location is passed on: the message may quote a payload that has not been redacted.
        let location = info.location().map(ToString::to_string).unwrap_or_default();
        if IS_CATCHING.get() {
            let count = SEEN.fetch_add(1, Ordering::Relaxed) + 1;
            // The sender of the input decides how often this happens, and must not be able to flood the log.
            if count.is_power_of_two() {
                tracing::error!(location, count, "a parser panicked and its input is skipped: this is a bug");
            }
        } else {
            default_hook(info);
            let thread = std::thread::current();
            super::fail(format!("the {} thread panicked at {location}", thread.name().unwrap_or("unnamed")));
        }
    }));
}

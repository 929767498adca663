//! Contains panics, so that a bug in a parser loses one input rather than the process.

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

/// Runs a parser of untrusted input. If it panics, counts the panic and returns `None`; the caller must then
/// discard any state that the parser could have modified.
pub fn catch_panic<T>(parse: impl FnOnce() -> T) -> Option<T> {
    let was_catching = IS_CATCHING.replace(true);
    let result = panic::catch_unwind(AssertUnwindSafe(parse));
    IS_CATCHING.set(was_catching);
    if let Err(_payload) = &result {
        // Unit tests must not pass because a panic was contained.
        #[cfg(test)]
        assert!(_payload.is::<crate::connection::tests::DeliberatePanic>(), "a parser panicked");
        CAUGHT.fetch_add(1, Ordering::Relaxed);
    }
    result.ok()
}

/// Returns the number of panics caught since the last call.
pub fn take_caught_panics() -> u64 {
    CAUGHT.swap(0, Ordering::Relaxed)
}

/// Whether a panic on this thread would be caught. For use in a panic hook.
pub fn is_catching_panics() -> bool {
    IS_CATCHING.get()
}

//! Logs the panics that `catch_panic` contains, and reports all others to the watchdog.

use std::{
    panic,
    sync::atomic::{AtomicU64, Ordering},
};

/// A panic hook catches panics in all threads, including those in detached tasks.
pub(super) fn set_hook() {
    static SEEN: AtomicU64 = AtomicU64::new(0);
    let default_hook = panic::take_hook();
    panic::set_hook(Box::new(move |info| {
        // Only the location is passed on: the message may quote a payload that has not been redacted.
        let location = info.location().map(ToString::to_string).unwrap_or_default();
        if metaflow_protocols::is_catching_panics() {
            let count = SEEN.fetch_add(1, Ordering::Relaxed) + 1;
            // Rate-limit the message, because untrusted input can trigger this at will.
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

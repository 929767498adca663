//! Tunes the C allocator to return freed memory to the system promptly.
//!
//! By default, large short-lived allocations (symbol tables, kernel types, blocks of requests) make it raise
//! its thresholds and retain more and more memory. It also keeps one arena per thread, while requests are
//! allocated in one thread and freed in another. Together these held about 100 MB of unused memory.
#![expect(unsafe_code, reason = "tuning the allocator requires a libc call")]

/// Number of arenas: for the threads that allocate requests, the one that encodes them, and all others.
#[cfg(target_env = "gnu")]
const ARENAS: libc::c_int = 4;
/// Allocations of at least this size get their own pages, which are returned on free.
#[cfg(target_env = "gnu")]
const MMAP_THRESHOLD_BYTES: libc::c_int = 256 << 10;
/// Free bytes that each arena may retain at its top.
#[cfg(target_env = "gnu")]
const TRIM_THRESHOLD_BYTES: libc::c_int = 1 << 20;

/// Call at process start, before spawning threads. A setting that cannot be applied keeps its default.
pub fn tune_allocator() {
    #[cfg(target_env = "gnu")]
    for (what, value) in [
        (libc::M_ARENA_MAX, ARENAS),
        (libc::M_MMAP_THRESHOLD, MMAP_THRESHOLD_BYTES),
        (libc::M_TRIM_THRESHOLD, TRIM_THRESHOLD_BYTES),
    ] {
        // SAFETY: the call takes two integers and changes only the allocator's own settings, under its own
        // lock.
        unsafe { libc::mallopt(what, value) };
    }
}

//! Tunes the C allocator to return freed memory to the system promptly.
//!
//! By default, large short-lived allocations (symbol tables, kernel types, blocks of requests) make it raise
//! its thresholds and retain more and more memory. It also keeps one arena per thread, while requests are
//! allocated in one thread and freed in another. Together these held about 100 MB of unused memory.
//!
//! On its own, it shrinks an arena only from the top. One live allocation there keeps all free pages below it
//! resident, so they are returned periodically.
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

/// Returns the free pages of all arenas to the system. Locks each arena for up to a few milliseconds.
pub(super) fn trim() {
    #[cfg(target_env = "gnu")]
    // SAFETY: the call takes an integer and releases only free memory, under the allocator's own locks.
    unsafe {
        libc::malloc_trim(0);
    }
}

#[cfg(all(test, target_env = "gnu"))]
mod tests {
    use std::{fs::File, os::unix::fs::FileExt as _};

    use super::*;

    #[test]
    fn free_pages_between_live_allocations_are_returned() {
        const BLOCK_BYTES: usize = 64 << 10;
        let pages = File::open("/proc/self/pagemap").unwrap();
        let is_resident = |address: &usize| {
            let mut entry = [0; 8];
            pages.read_exact_at(&mut entry, (address / rustix::param::page_size() * 8) as u64).unwrap();
            u64::from_ne_bytes(entry) >> 63 == 1
        };
        let block = || std::hint::black_box(vec![1_u8; BLOCK_BYTES]);
        let (freed, live): (Vec<_>, Vec<_>) = (0..256).map(|_| (block(), block())).unzip();
        let middles: Vec<usize> = freed.iter().map(|block| block.as_ptr().addr() + BLOCK_BYTES / 2).collect();
        drop(freed);
        trim();
        assert!(middles.into_iter().filter(is_resident).count() < live.len() / 2);
    }
}

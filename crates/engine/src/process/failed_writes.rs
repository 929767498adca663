//! Makes the engine notice failed writes.
//!
//! Unlike a ClickHouse server, libchdb ignores errors of `write` (`WriteBufferFromFileDescriptor::nextImpl`).
//! On a full disk, it would replace good parts with one that has truncated files. It does check `fdatasync`,
//! which our configuration makes it call for every part. So this module overrides `write`, and after a
//! failure replaces the file descriptor with one that cannot be synced.
#![allow(unsafe_code, reason = "overrides a function of the C library")]

use std::{
    ffi::{c_int, c_void},
    sync::atomic::{AtomicBool, Ordering},
};

/// The override is linked into the whole program, but only acts in the engine's process.
static IS_ENGINE: AtomicBool = AtomicBool::new(false);

pub(super) fn enable() {
    IS_ENGINE.store(true, Ordering::Relaxed);
}

/// # Safety
///
/// As for `write(2)`.
#[unsafe(no_mangle)]
unsafe extern "C" fn write(fd: c_int, bytes: *const c_void, count: usize) -> isize {
    // SAFETY: the arguments are the caller's, and `errno` is valid for the life of the thread.
    unsafe {
        let written = libc::syscall(libc::SYS_write, fd, bytes, count);
        if written < 0 && IS_ENGINE.load(Ordering::Relaxed) {
            let error = *libc::__errno_location();
            if matches!(error, libc::ENOSPC | libc::EDQUOT | libc::EFBIG | libc::EIO) {
                invalidate(fd);
                *libc::__errno_location() = error;
            }
        }
        written as isize
    }
}

/// Makes all further writes and syncs of `fd` fail. Logs are spared, because they stay open.
fn invalidate(fd: c_int) {
    // SAFETY: the caller of `write` owns `fd`, which remains an open descriptor.
    unsafe {
        if fd <= libc::STDERR_FILENO || libc::fcntl(fd, libc::F_GETFL) & libc::O_APPEND != 0 {
            return;
        }
        let unusable = libc::open(c"/".as_ptr(), libc::O_PATH | libc::O_CLOEXEC);
        if libc::dup3(unusable, fd, libc::O_CLOEXEC) < 0 {
            // A crash loses nothing, because unfinished parts are removed at the next start.
            libc::abort();
        }
        libc::close(unusable);
    }
}

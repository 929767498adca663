//! Leases on probed files, which block writers until the probes are removed (`fcntl(2)`).
//!
//! An executable that is no longer running may be overwritten in place and restarted right away. The old
//! probes would then land in the middle of different code and break it.
#![expect(unsafe_code, reason = "leases need a system call that none of our dependencies wraps")]

use std::io;
use std::os::fd::{AsFd as _, AsRawFd as _};
use std::path::PathBuf;

use crate::observed::ObservedFile;

/// From `fcntl.h`: sets the signal that reports a waiting writer.
const F_SETSIG: libc::c_int = 10;

/// A lease on an open file, released on drop.
#[derive(Debug)]
pub(super) struct Lease {
    file: ObservedFile,
    /// False if no lease was granted: network file systems do not support leases, and they require file
    /// ownership or CAP_LEASE.
    is_held: bool,
}

impl Lease {
    /// Fails while the file is open for writing.
    pub(super) fn take(file: ObservedFile) -> io::Result<Self> {
        // The default signal, SIGIO, would terminate this process. SIGURG is ignored.
        let taken = control(&file, F_SETSIG, libc::SIGURG)
            .and_then(|_| control(&file, libc::F_SETLEASE, libc::c_int::from(libc::F_RDLCK)));
        if let Err(error) = &taken {
            tracing::debug!(%error, path = %file.name().display(), "failed to acquire file lease");
        }
        match taken {
            Err(error) if error.kind() == io::ErrorKind::WouldBlock => Err(error),
            taken => Ok(Self { file, is_held: taken.is_ok() }),
        }
    }

    /// A path that stays valid for the lifetime of the lease, even if the file is deleted.
    pub(super) fn path(&self) -> PathBuf {
        self.file.path()
    }

    pub(super) fn file(&self) -> &ObservedFile {
        &self.file
    }

    /// Whether a writer is waiting for the file.
    pub(super) fn has_waiting_writer(&self) -> bool {
        self.is_held
            && control(&self.file, libc::F_GETLEASE, 0)
                .is_ok_and(|lease| lease != libc::c_int::from(libc::F_RDLCK))
    }
}

impl Drop for Lease {
    /// The file may be closed later, and a writer should not have to wait for that.
    fn drop(&mut self) {
        if self.is_held {
            control(&self.file, libc::F_SETLEASE, libc::c_int::from(libc::F_UNLCK)).ok();
        }
    }
}

fn control(file: &ObservedFile, command: libc::c_int, argument: libc::c_int) -> io::Result<libc::c_int> {
    // SAFETY: these commands take an integer, and the descriptor stays open as long as the file.
    let result = unsafe { libc::fcntl(file.as_fd().as_raw_fd(), command, argument) };
    if result < 0 { Err(io::Error::last_os_error()) } else { Ok(result) }
}

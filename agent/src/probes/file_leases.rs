//! Leases on probed files: whoever wants to write such a file has to wait until its probes are removed
//! (`fcntl(2)`).
//!
//! A program that no longer runs may be overwritten in place and started again a moment later. The old probes
//! would then be in the middle of other code and break it.
#![expect(unsafe_code, reason = "leases are a matter of one system call that no library in use makes")]

use std::io;
use std::os::fd::{AsFd as _, AsRawFd as _};
use std::path::PathBuf;

use crate::observed::ObservedFile;

/// From `fcntl.h`: sets the signal that reports a waiting writer.
const F_SETSIG: libc::c_int = 10;

/// A lease on an open file. Ends when it is dropped.
#[derive(Debug)]
pub(super) struct Lease {
    file: ObservedFile,
    /// False if there is no lease: network file systems have none, and it takes the owner of the file or
    /// CAP_LEASE.
    is_held: bool,
}

impl Lease {
    /// Fails while somebody has the file open for writing.
    pub(super) fn take(file: ObservedFile) -> io::Result<Self> {
        // The default signal, SIGIO, would end this process. SIGURG is ignored.
        let taken = control(&file, F_SETSIG, libc::SIGURG)
            .and_then(|_| control(&file, libc::F_SETLEASE, libc::c_int::from(libc::F_RDLCK)));
        if let Err(error) = &taken {
            tracing::debug!(%error, path = %file.name().display(), "failed to take a lease on a file");
        }
        match taken {
            Err(error) if error.kind() == io::ErrorKind::WouldBlock => Err(error),
            taken => Ok(Self { file, is_held: taken.is_ok() }),
        }
    }

    /// A path that leads to the file as long as this lease exists, also when the file was removed.
    pub(super) fn path(&self) -> PathBuf {
        self.file.path()
    }

    pub(super) fn file(&self) -> &ObservedFile {
        &self.file
    }

    /// Whether somebody waits to write the file.
    pub(super) fn is_wanted(&self) -> bool {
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
    // SAFETY: these commands take a number, and the descriptor is open as long as the file.
    let result = unsafe { libc::fcntl(file.as_fd().as_raw_fd(), command, argument) };
    if result < 0 { Err(io::Error::last_os_error()) } else { Ok(result) }
}

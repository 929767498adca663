//! Persists the reason why the watchdog terminated the agent, for the next run to report.

use std::{
    fmt, fs,
    io::{self, Write as _},
    os::unix::fs::OpenOptionsExt as _,
    path::Path,
};

/// File name within `data_dir`.
pub(super) const FILE: &str = "last-failure";
/// Consecutive failures that trigger safe mode. One may be transient; two suggest a persistent cause.
const SAFE_MODE_AFTER: u32 = 2;

#[derive(Debug)]
pub(super) struct LastFailure {
    /// Consecutive failures.
    pub(super) count: u32,
    pub(super) reason: String,
}

impl LastFailure {
    pub(super) fn read(file: &Path) -> Option<Self> {
        let text = fs::read_to_string(file).ok()?;
        let (count, reason) = text.trim_end().split_once(' ')?;
        Some(Self { count: count.parse().ok()?, reason: reason.to_owned() })
    }

    pub(super) fn write(&self, file: &Path) -> io::Result<()> {
        let mut file = fs::File::options().write(true).create(true).truncate(true).mode(0o600).open(file)?;
        writeln!(file, "{} {}", self.count, self.reason)
    }

    pub(super) fn needs_safe_mode(&self) -> bool {
        self.count >= SAFE_MODE_AFTER
    }
}

impl fmt::Display for LastFailure {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Self { count, reason } = self;
        if self.needs_safe_mode() {
            write!(formatter, "in safe mode after {count} failures in a row: {reason}")
        } else {
            write!(formatter, "restarted after a failure: {reason}")
        }
    }
}

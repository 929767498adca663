//! Log output: one line per event on standard error, for humans (`text`) or log collectors (`json`). Recent
//! lines are also kept in memory for the debug bundle, for operators without access to the machine.

use std::{
    collections::VecDeque,
    io,
    sync::{Mutex, MutexGuard, PoisonError},
};

use metaflow_schema::texts::shortened;
use tracing_subscriber::{
    EnvFilter, Layer, filter::filter_fn, fmt, layer::SubscriberExt as _, util::SubscriberInitExt as _,
};

use crate::config::{LogFormat, Logging};

/// The number of lines kept and their maximum length, 2 MiB at most in total.
const LINES_MAX: usize = 2_000;
const LINE_BYTES_MAX: usize = 1_024;

/// Global, because a process has only one logger.
static RECENT_LINES: RecentLines = RecentLines(Mutex::new(VecDeque::new()));

/// Initializes logging. `RUST_LOG` overrides the configured level, for more detail in a single run.
pub(crate) fn init(config: &Logging) {
    let filter = EnvFilter::try_from_default_env().unwrap_or_else(|_| EnvFilter::new(config.level.filter()));
    let filter = filter.add_directive("audit=info".parse().expect("it is a valid directive"));
    let output = match config.format {
        LogFormat::Text => {
            fmt::layer().with_writer(|| metaflow_terminal::Log).with_ansi(false).with_target(false).boxed()
        }
        LogFormat::Json => {
            fmt::layer().json().flatten_event(true).with_writer(|| metaflow_terminal::Log).boxed()
        }
    };
    let kept = fmt::layer().with_writer(|| &RECENT_LINES).with_ansi(false).with_target(false);
    // Readers can fetch the kept lines, but only administrators the audit log.
    let kept = kept.with_filter(filter_fn(|event| event.target() != "audit"));
    let started = tracing_subscriber::registry().with(filter).with(output).with(kept).try_init();
    if let Err(error) = started {
        tracing::debug!(%error, "a logger is already installed");
    }
}

/// The most recent log lines, oldest first.
pub(crate) fn recent_lines(lines_max: usize) -> Vec<String> {
    let lines = RECENT_LINES.lines();
    lines.iter().skip(lines.len().saturating_sub(lines_max)).cloned().collect()
}

struct RecentLines(Mutex<VecDeque<String>>);

impl RecentLines {
    fn lines(&self) -> MutexGuard<'_, VecDeque<String>> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

/// The formatter writes each line in a single call.
impl io::Write for &RecentLines {
    fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        let text = String::from_utf8_lossy(bytes);
        let line = shortened(&metaflow_terminal::escape_line(text.trim_end()), LINE_BYTES_MAX).into_owned();
        let mut lines = self.lines();
        if lines.len() >= LINES_MAX {
            lines.pop_front();
        }
        lines.push_back(line);
        Ok(bytes.len())
    }

    fn flush(&mut self) -> io::Result<()> {
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use std::io::Write as _;

    use super::*;

    #[test]
    fn recent_lines_are_kept_and_long_ones_truncated() {
        let recent_lines = RecentLines(Mutex::default());
        for line in 0..LINES_MAX + 5 {
            (&recent_lines).write_all(format!("line {line}\n").as_bytes()).unwrap();
        }
        (&recent_lines).write_all("é".repeat(LINE_BYTES_MAX).as_bytes()).unwrap();
        let lines = recent_lines.lines();
        assert_eq!((lines.len(), lines[0].as_str()), (LINES_MAX, "line 6"));
        assert!(lines[LINES_MAX - 1].len() <= LINE_BYTES_MAX + 3);
    }
}

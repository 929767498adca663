//! Follows the journal through `journalctl`, which knows every version of its files.

use std::{
    io::{self, Read as _},
    path::PathBuf,
    process::{ChildStdout, Command, Stdio},
    time::{Duration, Instant},
};

use metaflow_intake_formats::host::{JOURNAL_FIELDS, journal};
use rustix::event::{PollFd, PollFlags, Timespec, poll};
use serde::{Deserialize, Serialize};

use super::{BATCH_BYTES, Context, POLL_INTERVAL, Saved};
use crate::config::Logs;
use crate::{clock, watchdog};

/// Longer entries are skipped and counted.
const ENTRY_BYTES_MAX: usize = 1 << 20;
const RESTART_INTERVAL: Duration = Duration::from_secs(30);
/// A batch ends when `journalctl` has printed nothing for this long.
const IDLE_TIMEOUT: Timespec = Timespec { tv_sec: 0, tv_nsec: 100_000_000 };

#[derive(Debug, Clone, Default, PartialEq, Serialize, Deserialize)]
struct Position {
    /// The Unix time from which entries are read until there is a cursor.
    since: u64,
    /// The last entry that is durable.
    cursor: String,
}

pub(super) struct Journal {
    directory: Option<PathBuf>,
    position: Position,
    saved: Saved<Position>,
}

impl Journal {
    pub(super) fn new(config: &Logs, path: PathBuf) -> Self {
        let saved = Saved::<Position>::load(path);
        let mut position = saved.value.clone();
        if position == Position::default() {
            position.since = if config.read_existing { 1 } else { clock::now() / 1_000_000 };
        }
        Self { directory: config.journal_directory.clone(), position, saved }
    }

    pub(super) fn run(mut self, context: &Context) {
        while !context.stop.is_cancelled() {
            let started = Instant::now();
            if let Err(error) = self.run_journalctl(context) {
                context.report(&format!("failed to read the journal with journalctl: {error}"));
            }
            while started.elapsed() < RESTART_INTERVAL && !context.stop.is_cancelled() {
                context.pause(POLL_INTERVAL);
            }
        }
        self.saved.save(true, || self.position.clone());
    }

    fn run_journalctl(&mut self, context: &Context) -> io::Result<()> {
        let mut command = Command::new("journalctl");
        command.args(["--follow", "--no-tail", "--all", "--quiet", "--output=json", "--output-fields"]);
        command.arg(JOURNAL_FIELDS).arg(match &self.position {
            Position { since, cursor } if cursor.is_empty() => format!("--since=@{since}"),
            Position { cursor, .. } => format!("--after-cursor={cursor}"),
        });
        if let Some(directory) = &self.directory {
            command.arg("--directory").arg(directory);
        }
        // Its messages go to the agent's log.
        let mut child = command.stdin(Stdio::null()).stdout(Stdio::piped()).spawn()?;
        let followed = self.follow(child.stdout.take().expect("it is piped"), context);
        child.kill()?;
        watchdog::idle(|| child.wait())?;
        // systemd signals the child along with the agent.
        followed.or_else(|error| {
            context.pause(POLL_INTERVAL);
            if context.stop.is_cancelled() { Ok(()) } else { Err(error) }
        })
    }

    fn follow(&mut self, mut output: ChildStdout, context: &Context) -> io::Result<()> {
        let (mut buffer, mut chunk) = (Vec::new(), vec![0; 64 << 10]);
        while !context.stop.is_cancelled() {
            watchdog::beat();
            self.saved.save(false, || self.position.clone());
            let (started, before, mut has_ended) = (Instant::now(), buffer.len(), false);
            while !has_ended && buffer.len() - before < BATCH_BYTES && started.elapsed() < POLL_INTERVAL {
                if poll(&mut [PollFd::new(&output, PollFlags::IN)], Some(&IDLE_TIMEOUT)).is_ok_and(|n| n > 0)
                {
                    let length = output.read(&mut chunk)?;
                    buffer.extend_from_slice(&chunk[..length]);
                    has_ended = length == 0;
                }
            }
            let complete = memchr::memrchr(b'\n', &buffer).map_or(0, |at| at + 1);
            self.store(&buffer[..complete], context);
            buffer.drain(..complete);
            // What remains of such an entry is not valid, and is counted when its line ends.
            if buffer.len() > ENTRY_BYTES_MAX {
                buffer = b"?".to_vec();
            }
            if has_ended {
                return Err(io::Error::other("it has exited"));
            }
        }
        Ok(())
    }

    fn store(&mut self, lines: &[u8], context: &Context) {
        let (mut groups, mut last) = (Vec::new(), None);
        for line in lines.split(|byte| *byte == b'\n').filter(|line| !line.is_empty()) {
            match context.decode(|host| journal(line, host)).flatten() {
                Some((group, cursor)) => {
                    groups.push(group);
                    last = Some(cursor);
                }
                None => context.count_lost(1),
            }
        }
        if let Some(cursor) = last.filter(|_| context.store("journal", &groups)) {
            self.position.cursor = cursor;
        }
    }
}

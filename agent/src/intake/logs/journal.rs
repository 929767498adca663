//! Follows the journal through `journalctl`, which knows every version of its files.

use std::{
    io::{self, Read as _},
    path::PathBuf,
    process::{ChildStdout, Command, ExitStatus, Stdio},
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
    /// The program and its first arguments.
    command: &'static [&'static str],
    directory: Option<PathBuf>,
    position: Position,
    saved: Saved<Position>,
}

impl Journal {
    pub(super) fn new(config: &Logs, path: PathBuf, context: &Context) -> Self {
        let saved = Saved::<Position>::load(path, context);
        let mut position = saved.value.clone();
        if position == Position::default() {
            position.since = if config.read_existing { 1 } else { clock::host_now() / 1_000_000 };
        }
        Self { command: &["journalctl"], directory: config.journal_directory.clone(), position, saved }
    }

    pub(super) fn run(mut self, context: &Context) {
        self.saved.report_damage(context);
        while !context.stop.is_cancelled() {
            let started = Instant::now();
            if let Err(error) = self.read(context) {
                // systemd signals the child along with the agent.
                context.pause(POLL_INTERVAL);
                if !context.stop.is_cancelled() {
                    context.report(&format!("failed to read the journal with journalctl: {error}"));
                }
            }
            while started.elapsed() < RESTART_INTERVAL && !context.stop.is_cancelled() {
                context.pause(POLL_INTERVAL);
            }
        }
        self.saved.save(true, |_| self.position.clone());
    }

    /// Catches up before it follows, because `--follow` skips all boots but the last.
    fn read(&mut self, context: &Context) -> io::Result<()> {
        let Some(status) = self.run_journalctl(&[], context)? else { return Ok(()) };
        match status.code() {
            Some(0) => {}
            // Retrying would let a corrupt file of an earlier boot block new entries forever.
            Some(_) => {
                context.report(&format!("journal entries may be missing: journalctl failed ({status})"))
            }
            None => return Err(io::Error::other(format!("it was killed ({status})"))),
        }
        match self.run_journalctl(&["--follow", "--no-tail"], context)? {
            Some(_) => Err(io::Error::other("it has exited")),
            None => Ok(()),
        }
    }

    /// Stores the entries after the position until `journalctl` exits. Returns `None` if the agent stops.
    fn run_journalctl(&mut self, options: &[&str], context: &Context) -> io::Result<Option<ExitStatus>> {
        let mut command = Command::new(self.command[0]);
        command.args(&self.command[1..]).args(options).args(["--all", "--quiet", "--output=json"]);
        command.arg(match &self.position {
            Position { since, cursor } if cursor.is_empty() => format!("--since=@{since}"),
            Position { cursor, .. } => format!("--after-cursor={cursor}"),
        });
        let mut fields = JOURNAL_FIELDS.to_owned();
        // Only a directory can have entries of other hosts. All others are local, whatever name they have.
        if let Some(directory) = &self.directory {
            command.args(["--merge", "--directory"]).arg(directory);
            fields.push_str(",_HOSTNAME");
        }
        command.arg("--output-fields").arg(fields);
        // Its messages go to the agent's log.
        let mut child = command.stdin(Stdio::null()).stdout(Stdio::piped()).spawn()?;
        let stored = self.store_output(child.stdout.take().expect("it is piped"), context);
        // Otherwise it has closed its output and is exiting, and a signal could replace its exit status.
        if stored.is_err() || context.stop.is_cancelled() {
            child.kill()?;
        }
        let status = watchdog::idle(|| child.wait())?;
        stored.map(|()| (!context.stop.is_cancelled()).then_some(status))
    }

    /// Returns when the output ends or the agent stops.
    fn store_output(&mut self, mut output: ChildStdout, context: &Context) -> io::Result<()> {
        let (mut buffer, mut chunk) = (Vec::new(), vec![0; 64 << 10]);
        while !context.stop.is_cancelled() {
            watchdog::beat();
            self.saved.save(true, |_| self.position.clone());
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
                break;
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
        if let Some(position) = last.map(|cursor| Position { cursor, ..self.position })
            && self.saved.advance(context, "journal", &groups, position.clone())
        {
            self.position = position;
        }
    }
}

#[cfg(test)]
mod tests {
    use super::{super::files::tests::Fixture, *};

    /// Has the entries 1 and 2 from the previous boot, and 3 from this one. Like systemd 252, it follows only
    /// the last boot.
    const JOURNALCTL: &str = r#"
        first=1
        for argument; do case $argument in --after-cursor=*) first=$((${argument#*=} + 1)) ;; esac; done
        case " $* " in *" --follow "*) [ $first -ge 3 ] || first=3 ;; esac
        for n in $(seq $first 3); do printf '{"__CURSOR":"%s","MESSAGE":"%s"}\n' $n $n; done"#;

    #[test]
    fn the_rest_of_the_previous_boot_is_read() {
        let mut it = Fixture::new("*.log", "");
        let mut journal = Journal::new(&Logs::default(), it.path("position"), &it.context);
        (journal.command, journal.position.cursor) =
            (&["sh", "-c", JOURNALCTL, "journalctl"], "1".to_owned());
        assert_eq!(journal.read(&it.context).unwrap_err().to_string(), "it has exited");
        assert_eq!(it.new_bodies(), ["2", "3"]);
    }
}

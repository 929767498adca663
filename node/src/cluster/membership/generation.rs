//! The generation of this node's gossip, and the number of recent crashes.
//!
//! The generation increases each time gossip starts, so that peers can distinguish incarnations. Both numbers
//! are persisted in the data directory, because they must survive restarts and clock resets. The generation
//! is at least the current time in seconds, so it also increases if the disk is new or restored.

use std::{fs, io, path::Path};

/// How many seconds crashes are remembered for, and how many at most.
const CRASH_WINDOW_SECONDS: u32 = 600;
const CRASHES_MAX: usize = 32;

/// The contents of the file.
#[derive(Debug, Default, Clone, PartialEq, Eq)]
struct Record {
    generation: Option<u64>,
    /// Whether the process that wrote the file has not left the cluster yet.
    running: bool,
    /// For each crash, the Unix time at which the next process detected it.
    crashes: Vec<u32>,
}

/// Parameters for starting gossip.
#[derive(Debug, Clone, Copy)]
pub(super) struct Start {
    /// Whether this is the first time that this process starts gossip.
    pub(super) is_process_start: bool,
    pub(super) clock_seconds: u32,
}

/// Allocates and persists the next generation. Also returns the number of recent crashes.
pub(super) fn next(file: &Path, start: Start) -> io::Result<(u64, usize)> {
    let Start { is_process_start, clock_seconds } = start;
    let mut record = read(file)?;
    let generation = record.generation.unwrap_or(0).saturating_add(1).max(clock_seconds.into());
    if is_process_start && record.running {
        record.crashes.push(clock_seconds);
    }
    // Also drop crashes in the future, which mean that the clock went backward.
    record.crashes.retain(|at| clock_seconds.checked_sub(*at).is_some_and(|age| age < CRASH_WINDOW_SECONDS));
    let surplus = record.crashes.len().saturating_sub(CRASHES_MAX);
    record.crashes.drain(..surplus);
    (record.generation, record.running) = (Some(generation), true);
    write(file, &record)?;
    Ok((generation, record.crashes.len()))
}

/// Records a clean leave, so that the next start is not counted as a crash.
pub(super) fn record_leave(file: &Path) -> io::Result<()> {
    let record = read(file)?;
    write(file, &Record { running: false, ..record })
}

/// Reads the file, treating a corrupt one as missing.
fn read(file: &Path) -> io::Result<Record> {
    let text = match fs::read(file) {
        Ok(bytes) => String::from_utf8_lossy(&bytes).into_owned(),
        Err(error) if error.kind() == io::ErrorKind::NotFound => return Ok(Record::default()),
        Err(error) => return Err(error),
    };
    let mut lines = text.lines();
    let generation = lines.next().and_then(|line| line.parse().ok());
    let running = lines.next() == Some("running");
    let crashes = lines.filter_map(|line| line.parse().ok()).take(CRASHES_MAX).collect();
    Ok(Record { generation, running, crashes })
}

fn write(file: &Path, record: &Record) -> io::Result<()> {
    let state = if record.running { "running" } else { "left" };
    let mut lines = vec![record.generation.unwrap_or(0).to_string(), state.to_owned()];
    lines.extend(record.crashes.iter().map(ToString::to_string));
    metaflow_files::replace(file, lines.join("\n") + "\n", metaflow_files::PRIVATE)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn start(clock_seconds: u32) -> Start {
        Start { is_process_start: true, clock_seconds }
    }

    #[test]
    fn generations_increase_regardless_of_the_clock() {
        let directory = tempfile::tempdir().unwrap();
        let file = directory.path().join("gossip-generation");
        let next = |clock| next(&file, start(clock)).unwrap().0;
        assert_eq!(next(1000), 1000);
        assert_eq!(next(5), 1001);
        assert_eq!(next(2000), 2000);
        assert_eq!(next(0), 2001);
    }

    #[test]
    fn corrupt_file_counts_as_new_and_missing_directory_is_an_error() {
        let directory = tempfile::tempdir().unwrap();
        let file = directory.path().join("gossip-generation");
        fs::write(&file, b"\0\xffgarbage").unwrap();
        assert_eq!(next(&file, start(1_700_000_000)).unwrap(), (1_700_000_000, 0));
        assert!(next(&directory.path().join("no/such"), start(1)).is_err());
    }

    #[test]
    fn crashes_expire_and_clean_leaves_do_not_count() {
        let directory = tempfile::tempdir().unwrap();
        let file = directory.path().join("gossip-generation");
        let crashes = |clock| next(&file, start(clock)).unwrap().1;
        assert_eq!(crashes(1000), 0);
        assert_eq!(crashes(1010), 1);
        let again = Start { is_process_start: false, ..start(1020) };
        assert_eq!(next(&file, again).unwrap().1, 1, "a gossip restart is not a crash");
        record_leave(&file).unwrap();
        assert_eq!(crashes(1030), 1);
        assert_eq!(crashes(1650), 1, "the first is long ago, and one was added");
        for second in 1651..1750 {
            crashes(second);
        }
        assert_eq!(crashes(1750), CRASHES_MAX);
    }
}

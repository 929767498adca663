//! Converts slow file operations and process lifecycle events into rows. Does no I/O. Each kind is limited to
//! `ROWS_PER_SECOND_MAX` rows per second; the excess is only counted.

use rustc_hash::FxHashMap;

use crate::ebpf::events::host::{FileCall, Lifecycle, Operation, Transition};

/// Rate limit per kind of row. On a host that starts a thousand processes per second, one more adds no
/// information.
const ROWS_PER_SECOND_MAX: u32 = 1_000;
/// Only lost exits let the known starts grow this far.
const STARTS_MAX: usize = 32_768;

/// A slow read, write or sync.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct FileRow {
    /// Unix time in microseconds.
    pub start: u64,
    pub end: u64,
    pub pid: u32,
    pub thread: u32,
    pub thread_name: String,
    pub event_type: &'static str,
    pub directory: String,
    pub file: String,
    pub bytes: u64,
    /// Microseconds.
    pub duration: u64,
}

/// A process lifecycle event: start, exec, signal, OOM kill or exit.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct LifecycleRow {
    /// Unix time in microseconds.
    pub time: u64,
    pub pid: u32,
    pub parent: u32,
    pub name: String,
    pub event_type: &'static str,
    pub program: String,
    pub exit_code: i32,
    pub signal: u8,
    pub sender: u32,
    pub sender_name: String,
    /// Process lifetime in microseconds.
    pub lived: u64,
}

/// Builds host event rows, subject to the rate limit.
#[derive(Debug, Default)]
pub struct HostEventRows {
    /// Offset of the wall clock from the records' clock, in microseconds.
    clock_offset_us: i64,
    second: u64,
    files: u32,
    lifecycle_events: u32,
    excess: u64,
    /// When running processes started, on the records' clock. An exit only has the age of the last thread.
    starts: FxHashMap<u32, u64>,
}

impl HostEventRows {
    pub fn set_clock(&mut self, ahead_us: i64) {
        self.clock_offset_us = ahead_us;
    }

    /// Returns `None` if this second's rate limit is exhausted.
    pub fn file(&mut self, call: FileCall) -> Option<FileRow> {
        let FileCall { entered, time, pid, thread, thread_name, operation, result, path } = call;
        self.admit(time, |this| &mut this.files)?;
        let (directory, file) = path.rsplit_once('/').unwrap_or(("", &path));
        Some(FileRow {
            start: self.wall_time(entered),
            end: self.wall_time(time),
            pid,
            thread,
            thread_name,
            event_type: match operation {
                Operation::Read => "read",
                Operation::Write => "write",
                Operation::Sync => "sync",
            },
            directory: if directory.is_empty() { "/".to_owned() } else { directory.to_owned() },
            file: file.to_owned(),
            bytes: u64::try_from(result).unwrap_or(0),
            duration: time.saturating_sub(entered) / 1_000,
        })
    }

    /// Supplies the Unix second in which a process started, in case that was before the agent did.
    pub fn assume_start(&mut self, pid: u32, second: u64) {
        let end_us = second.saturating_add(1).saturating_mul(1_000_000);
        let time = end_us.saturating_add_signed(-self.clock_offset_us).saturating_mul(1_000);
        self.starts.entry(pid).or_insert(time);
    }

    pub fn lifecycle_event(&mut self, event: Lifecycle) -> Option<LifecycleRow> {
        let Lifecycle { time, pid, parent, name, mut transition } = event;
        match &mut transition {
            Transition::Start => {
                if self.starts.len() >= STARTS_MAX {
                    self.starts.clear();
                }
                self.starts.insert(pid, time);
            }
            Transition::Exit { lifetime, .. } => {
                *lifetime = time.saturating_sub(self.starts.remove(&pid).unwrap_or(time)).max(*lifetime);
            }
            Transition::Exec { .. } | Transition::Signal { .. } | Transition::OutOfMemory => {}
        }
        self.admit(time, |this| &mut this.lifecycle_events)?;
        let row = LifecycleRow { time: self.wall_time(time), pid, parent, name, ..LifecycleRow::default() };
        Some(match transition {
            Transition::Start => LifecycleRow { event_type: "start", ..row },
            Transition::Exec { program } => LifecycleRow { event_type: "exec", program, ..row },
            Transition::Signal { number, sender, sender_name } => {
                LifecycleRow { event_type: "signal", signal: number, sender, sender_name, ..row }
            }
            Transition::OutOfMemory => LifecycleRow { event_type: "oom", ..row },
            Transition::Exit { code, signal, lifetime } => {
                LifecycleRow { event_type: "exit", exit_code: code, signal, lived: lifetime / 1_000, ..row }
            }
        })
    }

    /// Returns the number of events dropped since the last call.
    pub fn take_excess(&mut self) -> u64 {
        std::mem::take(&mut self.excess)
    }

    fn admit(&mut self, time: u64, count: impl Fn(&mut Self) -> &mut u32) -> Option<()> {
        let second = time / 1_000_000_000;
        if second != self.second {
            (self.second, self.files, self.lifecycle_events) = (second, 0, 0);
        }
        let count = count(self);
        if *count >= ROWS_PER_SECOND_MAX {
            self.excess += 1;
            return None;
        }
        *count += 1;
        Some(())
    }

    fn wall_time(&self, time: u64) -> u64 {
        (time / 1_000).saturating_add_signed(self.clock_offset_us)
    }
}

/// Returns the name of a signal. All real-time signals share one name.
pub fn signal_name(number: u8) -> &'static str {
    const NAMES: [&str; 32] = [
        "",
        "SIGHUP",
        "SIGINT",
        "SIGQUIT",
        "SIGILL",
        "SIGTRAP",
        "SIGABRT",
        "SIGBUS",
        "SIGFPE",
        "SIGKILL",
        "SIGUSR1",
        "SIGSEGV",
        "SIGUSR2",
        "SIGPIPE",
        "SIGALRM",
        "SIGTERM",
        "SIGSTKFLT",
        "SIGCHLD",
        "SIGCONT",
        "SIGSTOP",
        "SIGTSTP",
        "SIGTTIN",
        "SIGTTOU",
        "SIGURG",
        "SIGXCPU",
        "SIGXFSZ",
        "SIGVTALRM",
        "SIGPROF",
        "SIGWINCH",
        "SIGIO",
        "SIGPWR",
        "SIGSYS",
    ];
    NAMES.get(usize::from(number)).copied().unwrap_or("SIGRT")
}

#[cfg(test)]
mod tests {
    use super::*;

    fn call(time: u64, path: &str) -> FileCall {
        FileCall {
            entered: time - 12_000_000,
            time,
            pid: 1,
            thread: 2,
            thread_name: "db".to_owned(),
            operation: Operation::Write,
            result: 4_096,
            path: path.to_owned(),
        }
    }

    #[test]
    fn slow_file_operation_has_path_size_and_wall_times() {
        let mut host_events = HostEventRows::default();
        host_events.set_clock(1_000_000);
        let row = host_events.file(call(20_000_000, "/var/data/file")).unwrap();
        assert_eq!((row.start, row.end, row.duration), (1_008_000, 1_020_000, 12_000));
        assert_eq!((row.directory.as_str(), row.file.as_str(), row.bytes), ("/var/data", "file", 4_096));
        for (path, expected) in [("/top", ("/", "top")), ("", ("/", ""))] {
            let row = host_events.file(call(20_000_000, path)).unwrap();
            assert_eq!((row.directory.as_str(), row.file.as_str()), expected);
        }
        let failed = FileCall { result: -5, ..call(20_000_000, "/top") };
        assert_eq!(host_events.file(failed).unwrap().bytes, 0);
    }

    #[test]
    fn rows_are_rate_limited_per_kind_and_excess_is_counted() {
        let mut host_events = HostEventRows::default();
        let lifecycle_event =
            |time| Lifecycle { time, pid: 1, parent: 1, name: String::new(), transition: Transition::Start };
        let rows = (0..ROWS_PER_SECOND_MAX + 7)
            .filter_map(|_| host_events.lifecycle_event(lifecycle_event(5_000_000_000)))
            .count();
        assert_eq!((rows, host_events.take_excess()), (1_000, 7));
        assert!(host_events.file(call(5_100_000_000, "/f")).is_some());
        assert!(host_events.lifecycle_event(lifecycle_event(6_000_000_000)).is_some());
        assert_eq!(host_events.take_excess(), 0);
    }

    #[test]
    fn a_lifetime_is_that_of_the_process_and_not_of_its_last_thread() {
        const SECOND: u64 = 1_000_000_000;
        let mut rows = HostEventRows::default();
        rows.set_clock(100_000_000);
        let event =
            |pid, time, transition| Lifecycle { time, pid, parent: 1, name: String::new(), transition };
        rows.lifecycle_event(event(7, 6 * SECOND, Transition::Start));
        [7, 8].into_iter().for_each(|pid| rows.assume_start(pid, 102));
        let lived = [7, 8, 9].map(|pid| {
            let exit = Transition::Exit { code: 0, signal: 0, lifetime: SECOND };
            rows.lifecycle_event(event(pid, 10 * SECOND, exit)).unwrap().lived
        });
        assert_eq!(lived, [4_000_000, 7_000_000, 1_000_000]);
    }

    #[test]
    fn signals_have_their_names() {
        let names = [0, 9, 11, 15, 31, 40].map(signal_name);
        assert_eq!(names, ["", "SIGKILL", "SIGSEGV", "SIGTERM", "SIGSYS", "SIGRT"]);
    }
}

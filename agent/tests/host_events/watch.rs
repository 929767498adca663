//! Test harness: loads the eBPF programs that observe the host, turns their records into rows, and compiles
//! and runs the C programs to observe.

use std::path::{Path, PathBuf};
use std::process::{Child, Command, Stdio};
use std::time::{Duration, Instant};

use metaflow_agent::clock;
use metaflow_agent::ebpf::events::host::{self, Event};
use metaflow_agent::ebpf::host_events::{FileRow, HostEventRows, LifecycleRow};
use metaflow_agent::ebpf::loader::host::{EventSettings, HostProbes, ProfileSettings};
use metaflow_agent::profiling::{Profile, Row, Symbols};
use metaflow_testkit::holds_within;

/// Generous, because the machine is shared. Only failing tests wait this long.
pub(crate) const TEST_TIMEOUT: Duration = Duration::from_secs(100);
const POLL_INTERVAL: Duration = Duration::from_millis(20);
pub(crate) const FREQUENCY: u32 = 99;

/// Collects stack samples.
pub(crate) struct StackCollector {
    probes: HostProbes,
    profile: Profile,
    symbols: Symbols,
    only_pid: Option<u32>,
    started: Instant,
}

impl StackCollector {
    pub(crate) fn start(on_cpu: bool, off_cpu: bool) -> Self {
        let settings = ProfileSettings { on_cpu, off_cpu, frequency: FREQUENCY, only_listed: false };
        let (probes, report) = HostProbes::profile(&settings);
        let mut probes = probes.unwrap_or_else(|| panic!("{report:#?}"));
        assert!(report.iter().all(|ability| ability.problem.is_none()), "{report:#?}");
        probes.set_off_cpu_rate(u32::MAX);
        Self {
            probes,
            profile: Profile::new(FREQUENCY),
            symbols: Symbols::default(),
            only_pid: None,
            started: Instant::now(),
        }
    }

    /// Collects the rows of a process until the condition holds.
    pub(crate) fn until(&mut self, pid: u32, condition: impl Fn(&[Row]) -> bool) -> Vec<Row> {
        let started = Instant::now();
        let mut rows: Vec<Row> = Vec::new();
        while !condition(&rows) {
            assert!(started.elapsed() < TEST_TIMEOUT, "{rows:#?}");
            let Self { probes, profile, symbols, only_pid, .. } = self;
            symbols.tick(self.started.elapsed().as_millis() as u64);
            probes.poll(&mut |record| match host::read(record).unwrap() {
                Event::Stack(stack) if only_pid.is_some_and(|only| only != stack.pid) => {}
                Event::Stack(stack) => profile.stack(stack, symbols),
                Event::StackCopy(copy) => profile.stack_copy(copy),
                Event::Wake { time, thread } => profile.wake(thread, time),
                other => panic!("{other:?}"),
            });
            for (pid, interpreter) in symbols.take_interpreters() {
                probes.set_interpreter(pid, interpreter);
            }
            let taken = profile.take(clock::monotonic_ns(), [1, 2], |_, _| true, |_| "it".into());
            rows.extend(taken.into_iter().filter(|row| row.pid == pid));
            std::thread::park_timeout(POLL_INTERVAL);
        }
        rows
    }

    /// Ignores other processes from now on, so that no other JVM on this machine is attached.
    pub(crate) fn attach_to_jvms(&mut self, pid: u32) {
        (self.symbols, self.only_pid) = (Symbols::new(true), Some(pid));
    }

    pub(crate) fn ignore_others(&mut self, pid: u32) {
        self.only_pid = Some(pid);
    }

    /// Number of samples since the last call that came without a copy of their stack.
    pub(crate) fn take_uncopied(&mut self) -> u64 {
        self.profile.take_uncopied()
    }

    /// Number of samples since the last call.
    pub(crate) fn samples(&mut self) -> usize {
        self.probes.poll(&mut |_| ())
    }

    pub(crate) fn set_clock(&mut self, runs: bool) {
        if runs {
            self.probes.start_clock(FREQUENCY).unwrap();
        } else {
            self.probes.stop_clock();
        }
    }

    pub(crate) fn program_ids(&self) -> Vec<u32> {
        self.probes.program_ids()
    }
}

/// Collects file operations and process lifecycle events.
pub(crate) struct EventCollector {
    probes: HostProbes,
    host_events: HostEventRows,
    pub(crate) files: Vec<FileRow>,
    pub(crate) lifecycle_rows: Vec<LifecycleRow>,
}

impl EventCollector {
    pub(crate) fn start(settings: &EventSettings) -> Self {
        let (probes, report) = HostProbes::events(settings);
        let probes = probes.unwrap_or_else(|| panic!("{report:#?}"));
        assert!(report.iter().all(|ability| ability.problem.is_none()), "{report:#?}");
        let mut host_events = HostEventRows::default();
        host_events.set_clock(clock::wall_minus_monotonic_us());
        Self { probes, host_events, files: Vec::new(), lifecycle_rows: Vec::new() }
    }

    /// Processes pending records.
    pub(crate) fn poll(&mut self) {
        let Self { probes, host_events, files, lifecycle_rows } = self;
        while probes.poll(&mut |record| match host::read(record).unwrap() {
            Event::File(call) => files.extend(host_events.file(call)),
            Event::Lifecycle(event) => lifecycle_rows.extend(host_events.lifecycle_event(event)),
            other => panic!("{other:?}"),
        }) > 0
        {}
    }

    pub(crate) fn until(&mut self, mut condition: impl FnMut(&Self) -> bool) {
        let holds = holds_within(TEST_TIMEOUT, || {
            self.poll();
            condition(self)
        });
        assert!(holds, "{:#?} {:#?}", self.files, self.lifecycle_rows);
    }
}

/// A C program that runs until it is dropped.
pub(crate) struct Program {
    child: Child,
}

impl Program {
    pub(crate) fn start(path: &Path) -> Self {
        Self { child: Command::new(path).stdin(Stdio::null()).spawn().unwrap() }
    }

    pub(crate) fn id(&self) -> u32 {
        self.child.id()
    }
}

impl Drop for Program {
    fn drop(&mut self) {
        self.child.kill().unwrap();
        self.child.wait().unwrap();
    }
}

/// Environment variable for a directory of precompiled programs, for systems without a compiler.
const PROGRAMS_ENV: &str = "METAFLOW_TEST_PROGRAMS";

/// Compiles one of the C test programs, with frame pointers and without optimization so that functions are
/// not inlined.
pub(crate) fn compile(dir: &Path, name: &str) -> PathBuf {
    if let Some(programs) = std::env::var_os(PROGRAMS_ENV) {
        return Path::new(&programs).join(name);
    }
    let source = Path::new(env!("CARGO_MANIFEST_DIR")).join(format!("tests/host_events/{name}.c"));
    let program = dir.join(name);
    let done =
        Command::new("cc").args(["-O0", "-fno-omit-frame-pointer", "-o"]).arg(&program).arg(&source).status();
    assert!(done.unwrap().success());
    program
}

//! Tests of stack samples, file operations and process lifecycle events, with real programs and this
//! machine's kernel. They need root and BPF, so their names contain `as_root`.
#![expect(clippy::unwrap_used, reason = "a test fails by panicking")]

#[cfg(target_arch = "x86_64")]
#[path = "host_events/budgets.rs"]
mod budgets;
#[path = "host_events/languages.rs"]
mod languages;
#[path = "host_events/watch.rs"]
mod watch;

use std::path::Path;
use std::process::Command;
use std::time::Instant;

use metaflow_agent::ebpf::events::host::ThreadState;
use metaflow_agent::ebpf::host_events::LifecycleRow;
use metaflow_agent::ebpf::loader::host::EventSettings;
use metaflow_agent::ebpf::loader::loaded_program_ids;
use metaflow_agent::profiling::Row;
use metaflow_testkit::holds_within;
use watch::{EventCollector, Program, StackCollector, TEST_TIMEOUT, compile};

fn micros(rows: &[Row], part: &str) -> u64 {
    rows.iter().filter(|row| row.folded.contains(part)).map(|row| row.value).sum()
}

#[test]
fn busy_program_is_symbolized_and_timed_as_root() {
    let dir = tempfile::tempdir().unwrap();
    let program = compile(dir.path(), "busy");
    let mut sampled = StackCollector::start(true, false);
    let busy = Program::start(&program);
    // 450 samples. With fewer, the ratio would sometimes fall outside its bounds by chance.
    let rows = sampled.until(busy.id(), |rows| micros(rows, "main;compute_") > 4_500_000);
    let (much, little) = (micros(&rows, "main;compute_much;turn"), micros(&rows, "main;compute_little;turn"));
    let ratio = much as f64 / little as f64;
    assert!((1.4..2.8).contains(&ratio), "{much} us against {little} us");
    // Nearly all of the thread's time is in known functions.
    let known = micros(&rows, "[t] busy;") as f64;
    assert!((much + little) as f64 > known * 0.9, "{rows:#?}");
    assert!(rows.iter().all(|row| row.state == ThreadState::OnCpu));

    let ids = sampled.program_ids();
    assert!(!ids.is_empty());
    // Before Linux 5.15, child processes inherit the sampling timer's descriptors and keep it alive. The real
    // agent has no children.
    drop(busy);
    drop(sampled);
    let left = || loaded_program_ids().into_iter().filter(|id| ids.contains(id)).count();
    // The kernel releases the program shortly after its timer.
    assert!(holds_within(TEST_TIMEOUT, || left() == 0), "programs stay in the kernel");
}

#[cfg(target_arch = "x86_64")]
#[test]
fn stacks_without_frame_pointers_are_whole_as_root() {
    check_unwinding(|sampled, pid| {
        // Stacks are not copied while the agent is behind. How soon it catches up is a matter for `budgets`.
        let mut rows = Vec::new();
        let has_kept_up = holds_within(TEST_TIMEOUT, || {
            rows = sampled.until(pid, |rows| micros(rows, ";compare") > 1_500_000);
            sampled.take_uncopied() == 0
        });
        assert!(has_kept_up, "{rows:#?}");
        rows
    });
}

/// Checks the rows that `collect` returns for a program without frame pointers.
#[cfg(target_arch = "x86_64")]
fn check_unwinding(collect: impl FnOnce(&mut StackCollector, u32) -> Vec<Row>) {
    let dir = tempfile::tempdir().unwrap();
    let program = dir.path().join("optimized");
    let source = concat!(env!("CARGO_MANIFEST_DIR"), "/tests/host_events/optimized.c");
    let options = ["-O2", "-fomit-frame-pointer", "-pthread", source, "-o"];
    assert!(Command::new("cc").args(options).arg(&program).status().unwrap().success());
    let optimized = Program::start(&program);
    StackCollector::start(false, true).until(optimized.id(), |rows| micros(rows, ";main;rest;usleep;") > 0);
    let mut sampled = StackCollector::start(true, false);
    sampled.ignore_others(optimized.id());
    let mut rows = collect(&mut sampled, optimized.id());
    rows.retain(|row| row.folded.contains(";compare"));
    let (sorting, cut) = (micros(&rows, ";serve;sort_orders;"), micros(&rows, ";[...];hoard;compare"));
    assert!(sorting > 0 && cut > 0 && sorting + cut > micros(&rows, "") * 95 / 100, "{rows:#?}");
    let is_sorting = |row: &&Row| row.folded.contains("sort_orders");
    assert!(rows.iter().filter(is_sorting).all(|row| !row.folded.contains("[...]")), "{rows:#?}");
}

#[test]
fn sampling_timer_can_be_stopped_and_restarted_as_root() {
    let dir = tempfile::tempdir().unwrap();
    let program = compile(dir.path(), "busy");
    let mut sampled = StackCollector::start(true, false);
    let busy = Program::start(&program);
    sampled.until(busy.id(), |rows| !rows.is_empty());
    sampled.set_clock(false);
    sampled.samples();
    // Twenty timer ticks.
    let started = Instant::now();
    assert!(holds_within(TEST_TIMEOUT, || started.elapsed().as_millis() >= 200));
    assert_eq!(sampled.samples(), 0);
    sampled.set_clock(true);
    sampled.until(busy.id(), |rows| !rows.is_empty());
}

#[test]
fn waits_are_timed_while_they_last_as_root() {
    let dir = tempfile::tempdir().unwrap();
    let program = compile(dir.path(), "idle");
    let mut sampled = StackCollector::start(false, true);
    let started = Instant::now();
    let idle = Program::start(&program);
    let rows = sampled.until(idle.id(), |rows| {
        micros(rows, "main;wait_shortly") > 500_000 && micros(rows, "thread;wait_long") > 500_000
    });
    let (shortly, long) = (micros(&rows, "main;wait_shortly"), micros(&rows, "thread;wait_long"));
    // Both threads wait nearly all the time. Some waits may be dropped while symbols are being loaded.
    assert!((0.2..2.0).contains(&(shortly as f64 / long as f64)), "{shortly} us and {long} us");
    let passed = u64::try_from(started.elapsed().as_micros()).unwrap();
    assert!(shortly <= passed && long <= passed, "{shortly} us and {long} us of {passed} us");
    let kernel = rows.iter().filter(|row| row.folded.contains("wait_long") && row.folded.contains(";[k] "));
    assert!(kernel.count() > 0, "{rows:#?}");
    assert!(rows.iter().all(|row| row.state == ThreadState::OffCpu));
}

/// Writes a file, syncs it and reads it.
const FILES: &str = r#"
import os, sys
descriptor = os.open(sys.argv[1], os.O_RDWR | os.O_CREAT)
os.write(descriptor, b"x" * 5000)
os.fsync(descriptor)
os.pread(descriptor, 3000, 0)
"#;

#[test]
fn file_events_have_path_size_and_latency_and_skip_fast_calls_as_root() {
    let dir = tempfile::tempdir_in("/var/tmp").unwrap();
    let directory = dir.path().to_str().unwrap();
    let path = dir.path().join("data.bin");
    let run = |witness: &mut EventCollector| {
        let mut program = Command::new("/usr/bin/python3").args(["-c", FILES]).arg(&path).spawn().unwrap();
        // The whole host does I/O in the meantime, so keep draining the ring buffer or it would overflow.
        witness.until(|_| program.try_wait().unwrap().is_some());
        assert!(program.wait().unwrap().success());
    };
    let mut all = EventCollector::start(&EventSettings { processes: false, files_from_us: Some(0) });
    run(&mut all);
    let own = |witness: &EventCollector| -> Vec<(String, &'static str, u64)> {
        let rows = witness.files.iter().filter(|row| row.directory == directory);
        rows.map(|row| (row.file.clone(), row.event_type, row.bytes)).collect()
    };
    all.until(|witness| own(witness).len() >= 3);
    let expected = [("write", 5_000), ("sync", 0), ("read", 3_000)];
    assert_eq!(own(&all), expected.map(|(event, bytes)| ("data.bin".to_owned(), event, bytes)));
    let synced = all.files.iter().find(|row| row.directory == directory && row.event_type == "sync").unwrap();
    assert!(synced.duration > 0 && synced.end - synced.start <= synced.duration + 1, "{synced:?}");
    assert!(synced.thread_name.starts_with("python3") && synced.pid == synced.thread, "{synced:?}");
    drop(all);

    let mut slow = EventCollector::start(&EventSettings { processes: true, files_from_us: Some(60_000_000) });
    run(&mut slow);
    // The program's exit is reported after its file operations.
    slow.until(|witness| {
        witness.lifecycle_rows.iter().any(|row| row.event_type == "exit" && row.name == "python3")
    });
    assert!(own(&slow).is_empty(), "{:#?}", slow.files);
}

const LIFECYCLE_EVENTS: EventSettings = EventSettings { processes: true, files_from_us: None };

fn events_of(witness: &EventCollector, pid: u32) -> Vec<&LifecycleRow> {
    witness.lifecycle_rows.iter().filter(|row| row.pid == pid).collect()
}

fn has_exited(pid: u32) -> impl Fn(&EventCollector) -> bool {
    move |witness| events_of(witness, pid).iter().any(|row| row.event_type == "exit")
}

#[test]
fn start_exec_signal_and_exit_are_reported_as_root() {
    let mut witness = EventCollector::start(&LIFECYCLE_EVENTS);
    // Processes spawned directly by this one are not reported.
    let mut outer = Command::new("/bin/sh").args(["-c", "/bin/sh -c 'exit 3'; exit 0"]).spawn().unwrap();
    let parent = outer.id();
    outer.wait().unwrap();
    witness.until(has_exited(parent));
    let pid = witness.lifecycle_rows.iter().find(|row| row.parent == parent).unwrap().pid;
    let rows = events_of(&witness, pid);
    let turns: Vec<_> = rows.iter().map(|row| row.event_type).collect();
    assert_eq!(turns, ["start", "exec", "exit"], "{rows:#?}");
    assert_eq!((rows[1].program.as_str(), rows[1].name.as_str()), ("/bin/sh", "sh"));
    assert_eq!((rows[0].parent, rows[2].exit_code, rows[2].signal), (parent, 3, 0));
    assert!(rows[2].lived > 0 && rows[2].time >= rows[0].time, "{rows:#?}");

    let mut sleeper = Command::new("/bin/sleep").arg("1000").spawn().unwrap();
    let mut killer = Command::new("/bin/sh");
    killer.args(["-c", &format!("kill -TERM {}", sleeper.id())]);
    let mut killer = killer.spawn().unwrap();
    killer.wait().unwrap();
    sleeper.wait().unwrap();
    witness.until(has_exited(sleeper.id()));
    let rows = events_of(&witness, sleeper.id());
    let signal = rows.iter().find(|row| row.event_type == "signal").unwrap();
    assert_eq!((signal.signal, signal.sender, signal.sender_name.as_str()), (15, killer.id(), "sh"));
    let exit = rows.iter().find(|row| row.event_type == "exit").unwrap();
    assert_eq!((exit.signal, exit.exit_code), (15, 0));
}

/// A memory cgroup with a limit, removed when dropped.
struct MemoryCgroup {
    dir: std::path::PathBuf,
}

impl MemoryCgroup {
    fn new() -> Result<Self, String> {
        let root = ["/sys/fs/cgroup/memory", "/sys/fs/cgroup"].map(Path::new);
        let (root, limit) =
            if root[0].is_dir() { (root[0], "memory.limit_in_bytes") } else { (root[1], "memory.max") };
        let dir = root.join(format!("metaflow-test-{}", std::process::id()));
        std::fs::create_dir(&dir).map_err(|error| format!("{}: {error}", dir.display()))?;
        let cgroup = Self { dir };
        let file = cgroup.dir.join(limit);
        std::fs::write(&file, "33554432").map_err(|error| format!("{}: {error}", file.display()))?;
        // Disable swap, if the machine has any.
        for file in ["memory.swap.max", "memory.swappiness"] {
            std::fs::write(cgroup.dir.join(file), "0").ok();
        }
        Ok(cgroup)
    }
}

impl Drop for MemoryCgroup {
    fn drop(&mut self) {
        std::fs::remove_dir(&self.dir).ok();
    }
}

#[test]
fn oom_kill_is_reported_as_root() {
    let cgroup = MemoryCgroup::new().expect("this test needs a writable memory cgroup");
    let mut witness = EventCollector::start(&LIFECYCLE_EVENTS);
    let eat = format!(
        "echo $$ > {}/cgroup.procs; exec /usr/bin/python3 -c 'held = bytearray(1 << 28)'",
        cgroup.dir.display()
    );
    let mut child = Command::new("/bin/sh").args(["-c", &eat]).spawn().unwrap();
    assert!(!child.wait().unwrap().success());
    witness.until(has_exited(child.id()));
    let turns: Vec<_> =
        events_of(&witness, child.id()).into_iter().map(|row| (row.event_type, row.signal)).collect();
    assert!(turns.contains(&("oom", 0)) && turns.contains(&("exit", 9)), "{turns:?}");
}

//! Watchdog tests. The watchdog terminates its process, so each scenario runs in a child process.

use std::{path::Path, process::Command};

use super::*;
use crate::observed::Root;

const SCENARIO: &str = "METAFLOW_TEST_SCENARIO";
const DATA_DIR: &str = "METAFLOW_TEST_DATA_DIR";

/// In the parent, runs the current test again with a scenario and returns its exit code.
fn run(scenario: &str, data_dir: &Path) -> Option<i32> {
    let mut command = metaflow_testkit::rerun::this_test();
    command.env(SCENARIO, scenario).env(DATA_DIR, data_dir).output().unwrap().status.code()
}

/// In the child, runs the scenario and exits.
fn play_if_child() {
    let Ok(scenario) = std::env::var(SCENARIO) else { return };
    let watchdog = Watchdog::start(Some(std::env::var(DATA_DIR).unwrap().into())).unwrap();
    let mut memory = Vec::new();
    match scenario.as_str() {
        "panic" => drop(std::thread::Builder::new().name("eBPF".to_owned()).spawn(|| panic!("secret"))),
        "memory" => {
            set_memory_limit(0);
            memory.resize(MEMORY_LIMIT_MIN as usize, 1_u8);
        }
        "caught" => {
            assert_eq!(catch_panic(|| panic!("secret")), None::<()>);
            assert_eq!(take_caught_panics(), 1);
            watchdog.finish();
            std::process::exit(0);
        }
        "safe mode" => {
            while problem().is_empty() {
                std::thread::yield_now();
            }
            assert!(problem().starts_with("in safe mode after 2 failures in a row: it used "));
            let mut cat = Command::new("cat");
            if rustix::process::geteuid().is_root() {
                std::os::unix::process::CommandExt::uid(&mut cat, 65_534);
            }
            let mut cat = cat.stdin(std::process::Stdio::piped()).spawn().unwrap();
            assert!(Root::of(cat.id()).unwrap_err().to_string().contains("safe mode"));
            cat.wait().unwrap();
            watchdog.stop_token().cancel();
            watchdog.finish();
            std::process::exit(0);
        }
        _ => rustix::process::kill_process(rustix::process::getpid(), rustix::process::Signal::TERM).unwrap(),
    }
    loop {
        std::hint::black_box(&memory);
        std::thread::park();
    }
}

#[test]
fn failures_end_the_process_and_repeated_ones_lead_to_safe_mode() {
    play_if_child();
    let directory = tempfile::tempdir().unwrap();
    let last = || LastFailure::read(&directory.path().join(last_failure::FILE)).map(|last| last.to_string());
    assert_eq!((run("caught", directory.path()), last()), (Some(0), None));
    assert_eq!(run("panic", directory.path()), Some(1));
    let report = last().unwrap();
    assert!(report.starts_with("restarted after a failure: the eBPF thread panicked at agent/"), "{report}");
    assert!(!report.contains("secret"));
    assert_eq!(run("memory", directory.path()), Some(1));
    assert!(last().unwrap().contains("limits.memory_max"));
    assert_eq!((run("safe mode", directory.path()), last()), (Some(0), None));
}

#[test]
fn sigterm_ends_a_process_that_does_not_shut_down() {
    play_if_child();
    let directory = tempfile::tempdir().unwrap();
    assert_eq!(run("sigterm", directory.path()), Some(1));
    let last = LastFailure::read(&directory.path().join(last_failure::FILE)).unwrap();
    assert!(last.reason.contains("did not shut down"), "{last}");
}

#[test]
fn a_blocked_thread_is_a_failure_and_an_idle_one_is_not() {
    let (_keep, never) = sync_channel::<()>(0);
    std::thread::spawn(move || {
        let _watched = watch("idle");
        idle(|| never.recv())
    });
    let (release, blocked) = sync_channel::<()>(0);
    let thread = std::thread::spawn(move || {
        let _watched = watch("blocked");
        blocked.recv().ok();
    });
    let state = State { failure_file: None, previous: None, stop: CancellationToken::new() };
    while FAILURE.get().is_none() {
        state.check(None);
    }
    assert_eq!(FAILURE.get().unwrap(), "the blocked thread made no progress for 120s");
    assert!(problem().starts_with("the blocked thread is stuck"), "{}", problem());
    drop(release);
    thread.join().unwrap();
    state.check(None);
    assert_eq!(problem(), "");
}

#[test]
fn oversized_rings_leave_room_for_the_heap() {
    let capacity = |resident, shared| headroom(Memory { resident, shared }, 100);
    assert_eq!([capacity(60, 20), capacity(101, 20), capacity(310, 300), capacity(351, 300)], [40, 0, 40, 0]);
}

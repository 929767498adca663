//! The whole agent with only the system calls of Linux 3.10, which has no eBPF. Needs root.

use std::process::Command;

#[test]
fn packets_and_logs_are_read_without_newer_system_calls_as_root() {
    let dir = tempfile::tempdir().unwrap();
    let mut command = Command::new("unshare");
    command.args(["--net", "/usr/bin/python3", "-c", include_str!("old_kernel/run.py")]);
    let output = command.arg(env!("CARGO_BIN_EXE_metaflow-agent")).current_dir(dir.path()).output().unwrap();
    let log = std::fs::read_to_string(dir.path().join("log")).unwrap();
    assert!(output.status.success(), "{output:?} {log}");
    let status: serde_json::Value = serde_json::from_slice(&output.stdout).unwrap();
    assert_eq!([&status["sessions"], &status["events"]], [20, 0], "{status} {log}");
    assert!(status["fault"].as_str().unwrap().starts_with("eBPF is unavailable"), "{status}");
    assert_eq!(status["rows"]["logs"], 1, "{status} {log}");
}

//! Locates, starts and signals the processes of a test.

use std::{
    ffi::OsStr,
    path::{Path, PathBuf},
};

use anyhow::{Context, Result};
use rustix::process::{Pid, Signal, kill_process};
use tokio::process::{Child, Command};

/// Path of one of this workspace's binaries. They are in the profile's directory, and the running test is
/// somewhere below it, at a depth that Cargo does not promise.
pub fn binary(name: &str) -> PathBuf {
    let test = std::env::current_exe().expect("a running test has a path");
    let path = test.ancestors().skip(1).map(|directory| directory.join(name)).find(|path| path.is_file());
    path.unwrap_or_else(|| panic!("{name} is missing: build the workspace's binaries first"))
}

/// The binary that a process runs after a chaos test restarts it: the one in the directory
/// `METAFLOW_TEST_UPGRADE_TO` if that is set, and otherwise the same as before.
pub fn upgraded_binary(name: &str) -> PathBuf {
    std::env::var_os("METAFLOW_TEST_UPGRADE_TO")
        .map_or_else(|| binary(name), |dir| Path::new(&dir).join(name))
}

/// Where a process runs: in the test's network namespace, or in another one on this machine.
#[derive(Debug, Clone)]
pub struct Location {
    /// The address at which others reach the process.
    pub host: String,
    /// A command prefix that enters the namespace.
    pub enter: Vec<String>,
    /// Environment variables for the process.
    pub environment: Vec<(String, String)>,
}

impl Default for Location {
    fn default() -> Self {
        Self { host: "127.0.0.1".to_owned(), enter: vec![], environment: vec![] }
    }
}

impl Location {
    /// A command that runs `program` in this location.
    pub fn command(&self, program: impl AsRef<OsStr>) -> Command {
        let mut command = match self.enter.split_first() {
            None => Command::new(program),
            Some((first, rest)) => {
                let mut command = Command::new(first);
                command.args(rest).arg(program);
                command
            }
        };
        command.envs(self.environment.iter().map(|(name, value)| (name, value)));
        command
    }
}

/// Sends a signal to a process that the test started.
pub fn signal(child: &Child, signal: Signal) -> Result<()> {
    let pid = pid_of(child).context("the process has exited")?;
    kill_process(pid, signal).context("failed to send the signal")
}

/// The last lines of a log file, for error messages.
pub fn tail(log: &Path) -> String {
    let text = std::fs::read_to_string(log).unwrap_or_default();
    let lines: Vec<_> = text.lines().rev().take(30).collect();
    lines.into_iter().rev().collect::<Vec<_>>().join("\n")
}

pub(crate) fn pid_of(child: &Child) -> Option<Pid> {
    Pid::from_raw(i32::try_from(child.id()?).ok()?)
}

/// The child of a node or store that runs the embedded engine.
pub(crate) fn engine_of(parent: Pid) -> Option<Pid> {
    let threads = std::fs::read_dir(format!("/proc/{}/task", parent.as_raw_nonzero())).ok()?.flatten();
    let children: String =
        threads.filter_map(|thread| std::fs::read_to_string(thread.path().join("children")).ok()).collect();
    let engine = children.split_whitespace().find(|pid| {
        std::fs::read_to_string(format!("/proc/{pid}/cmdline"))
            .is_ok_and(|line| line.contains("store-engine"))
    })?;
    Pid::from_raw(engine.parse().ok()?)
}

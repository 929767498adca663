//! Runs an agent that replays captures.

use std::{
    path::{Path, PathBuf},
    process::Stdio,
    time::Duration,
};

use anyhow::{Context, Result, ensure};
use tokio::process::{Child, Command};

use crate::{binary, tail};

/// An agent that replays captures.
pub struct Replay<'a> {
    pub dir: &'a Path,
    pub server: String,
    pub machine_id: &'a str,
    pub captures: Vec<PathBuf>,
    pub extra_arguments: Vec<String>,
}

impl Replay<'_> {
    /// Starts the agent, which exits once everything is committed.
    pub fn spawn(&self) -> Result<Child> {
        std::fs::create_dir_all(self.dir)?;
        let log = std::fs::File::options().create(true).append(true).open(self.log())?;
        let child = Command::new(binary("metaflow-agent"))
            .args(["--server", &self.server, "--machine-id", self.machine_id, "--data-dir"])
            .arg(self.dir.join("data"))
            .arg("replay")
            .args(&self.captures)
            .args(&self.extra_arguments)
            .stdin(Stdio::null())
            .stdout(log.try_clone()?)
            .stderr(log)
            .kill_on_drop(true)
            .spawn()?;
        Ok(child)
    }

    /// Runs the agent to completion. It must report that everything is committed.
    pub async fn run(&self, deadline: Duration) -> Result<()> {
        let mut child = self.spawn()?;
        let status = tokio::time::timeout(deadline, child.wait())
            .await
            .context("timed out waiting for the agent to exit")??;
        ensure!(status.success(), "the agent exited with {status}:\n{}", tail(&self.log()));
        Ok(())
    }

    pub fn log(&self) -> PathBuf {
        self.dir.join("agent.log")
    }
}

//! Runs `metaflow store` as an operator would, and reads the node settings that it prints.

use std::{path::Path, process::Stdio, time::Duration};

use anyhow::{Context as _, Result, ensure};
use rustix::process::{Pid, Signal, kill_process};
use tokio::{
    io::{AsyncBufReadExt as _, BufReader},
    process::{Child, Command},
    time::timeout,
};

use crate::process::{binary, engine_of, pid_of};

const START_TIMEOUT: Duration = Duration::from_secs(60);

/// A running `metaflow store`. Dropping this kills it.
pub struct Store {
    child: Child,
    /// The node configuration lines that the store prints.
    pub settings: String,
}

impl Store {
    pub async fn start(dir: &Path) -> Result<Self> {
        Self::start_with(dir, "--listen 127.0.0.1:0").await
    }

    /// Like `start`, with these arguments, separated by spaces.
    pub async fn start_with(dir: &Path, arguments: &str) -> Result<Self> {
        Self::start_in(dir, arguments, &[]).await
    }

    /// Like `start_with`, with these environment variables.
    pub async fn start_in(dir: &Path, arguments: &str, environment: &[(&str, &str)]) -> Result<Self> {
        let mut child = Command::new(binary("metaflow"))
            .envs(environment.iter().copied())
            .args(["store", "--data"])
            .arg(dir.join("store"))
            .args(arguments.split(' '))
            .stdout(Stdio::piped())
            .kill_on_drop(true)
            .spawn()?;
        let mut output = BufReader::new(child.stdout.take().context("no stdout")?);
        let mut settings = String::new();
        while !settings.contains("query_password_file") || !output.buffer().is_empty() {
            let read = timeout(START_TIMEOUT, output.read_line(&mut settings)).await;
            ensure!(read.context("the store did not start")?? > 0, "the store exited: {settings}");
        }
        Ok(Self { child, settings })
    }

    /// Kills the store and waits until its port is closed.
    pub async fn kill(mut self) -> Result<()> {
        self.child.kill().await.context("failed to kill the store")
    }

    pub fn signal_engine(&self, signal: Signal) -> Result<()> {
        kill_process(self.engine()?, signal).context("failed to signal the embedded engine")
    }

    /// PID of the embedded engine, which is a child process of the store.
    pub fn engine(&self) -> Result<Pid> {
        pid_of(&self.child).and_then(engine_of).context("the store has no embedded engine process")
    }
}

//! An in-process node with its own runtime. Killing the node shuts the runtime down, whatever the node is
//! doing.

use std::{net::SocketAddr, path::PathBuf, time::Duration};

use anyhow::{Context as _, Result};
use metaflow_node::{Environment, Route, config};
use tokio::{runtime::Runtime, task::JoinHandle};
use tokio_util::sync::CancellationToken;

/// Delay between start attempts, since after a kill the directory, database and ports take a moment to be
/// released.
const START_RETRY_INTERVAL: Duration = Duration::from_millis(100);
const START_ATTEMPTS_MAX: u32 = 500;
const EXIT_TIMEOUT: Duration = Duration::from_secs(30);

pub(super) struct Member {
    pub(super) node_id: u16,
    file: PathBuf,
    pub(super) grpc: SocketAddr,
    pub(super) http: SocketAddr,
    route: Route,
    running: Option<(Runtime, JoinHandle<Result<()>>, CancellationToken)>,
}

impl Member {
    /// Prepares a node without starting it. `file` is its configuration.
    pub(super) fn new(node_id: u16, file: PathBuf, grpc: SocketAddr, http: SocketAddr, route: Route) -> Self {
        Self { node_id, file, grpc, http, route, running: None }
    }

    pub(super) fn start(&mut self) -> Result<()> {
        if self.running.is_some() {
            return Ok(());
        }
        let runtime = tokio::runtime::Builder::new_multi_thread()
            .worker_threads(1)
            .thread_name(format!("n{}", self.node_id))
            .enable_all()
            .build()
            .context("failed to start a runtime")?;
        let environment = Environment { stop: CancellationToken::new(), route: self.route.clone() };
        let (file, stop) = (self.file.clone(), environment.stop.clone());
        let task = runtime.spawn(async move {
            let mut starts = 0;
            loop {
                let config = config::load(Some(&file), None)?;
                match environment.clone().run(config).await {
                    Err(_) if starts < START_ATTEMPTS_MAX => starts += 1,
                    Err(error) => {
                        eprintln!("failed to start a node: {error:#}");
                        return Err(error);
                    }
                    Ok(()) => return Ok(()),
                }
                tokio::time::sleep(START_RETRY_INTERVAL).await;
            }
        });
        self.running = Some((runtime, task, stop));
        Ok(())
    }

    /// Kills the node immediately.
    pub(super) fn kill(&mut self) {
        if let Some((runtime, ..)) = self.running.take() {
            runtime.shutdown_background();
        }
    }

    /// Requests a graceful shutdown, like SIGTERM.
    pub(super) fn terminate(&self) {
        if let Some((_, _, stop)) = &self.running {
            stop.cancel();
        }
    }

    /// Waits for the node to exit on its own.
    pub(super) async fn ended(&mut self) -> Result<()> {
        let (runtime, task, _) = self.running.take().context("the node is not running")?;
        let ended = tokio::time::timeout(EXIT_TIMEOUT, task).await;
        runtime.shutdown_background();
        ended.context("timed out waiting for the node to exit")??
    }
}

impl Drop for Member {
    fn drop(&mut self) {
        self.kill();
    }
}

//! Runs a node inside another program's process. Tests use this to run a whole cluster with faults injected
//! between the nodes.

use std::sync::Arc;

use tokio_util::sync::CancellationToken;

use crate::cluster::peers::Route;
use crate::{config::Config, server};

#[derive(Clone)]
pub struct Environment {
    /// Stops the node as SIGTERM would.
    pub stop: CancellationToken,
    pub route: Route,
}

impl Default for Environment {
    /// The environment of a normal node: no in-process stop, and no address mapping.
    fn default() -> Self {
        Self { stop: CancellationToken::new(), route: Arc::new(|address| address) }
    }
}

impl Environment {
    /// Runs a node until it is stopped. To simulate a crash, shut down the runtime instead.
    pub async fn run(self, config: Config) -> anyhow::Result<()> {
        server::run(config, self).await
    }
}

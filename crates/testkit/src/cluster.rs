//! Starts a cluster of nodes that share a ClickHouse server.

use std::path::Path;

use anyhow::Result;

use crate::{Location, Node, free_port, store_server::StoreServer};

/// The cluster secret that all nodes of a test share.
pub const SECRET: &str = "a cluster secret for tests that is long enough\n";

/// Nodes 1, 2, ... and their ClickHouse server. All of them are killed when the test ends.
pub struct Cluster {
    pub store: StoreServer,
    pub nodes: Vec<Node>,
}

impl Cluster {
    /// Starts the nodes and waits until each sees all others as ready. `settings` holds extra configuration
    /// lines.
    pub async fn start(dir: &Path, count: u16, settings: &str) -> Result<Self> {
        Self::start_at(&Location::default(), dir, count, settings).await
    }

    /// Like `start`, for a thread that has entered the network namespace `location`.
    pub async fn start_at(location: &Location, dir: &Path, count: u16, settings: &str) -> Result<Self> {
        let mut store = StoreServer::configure(&dir.join("store"))?;
        store.start().await?;
        let ports: Vec<u16> = (0..count).map(|_| free_port()).collect();
        let mut nodes = Vec::new();
        for (node_id, port) in (1..).zip(&ports) {
            let table = table(dir, *port, &ports)?;
            let configuration = format!("{settings}\n{}\n{table}", store.node_configuration());
            let dir = dir.join(format!("node-{node_id}"));
            let mut node = Node::configure_in(&dir, node_id, location.clone(), &configuration)?;
            node.spawn()?;
            nodes.push(node);
        }
        for node in &mut nodes {
            node.ready().await?;
        }
        let cluster = Self { store, nodes };
        for node in &cluster.nodes {
            node.wait_for_members(count.into()).await?;
        }
        Ok(cluster)
    }

    /// The addresses that agents connect to.
    pub fn servers(&self) -> Vec<String> {
        self.nodes.iter().map(Node::grpc_address).collect()
    }
}

/// A line for the `[cluster]` table of tests that do not time a failover. By default, a node that waits a
/// second for a CPU is presumed dead. With this, it takes about five.
pub const TOLERATE_STALLS: &str = "phi_threshold = 25.0\n";

/// The `[cluster]` table for a node that gossips on a local port. All nodes under `dir` share a secret.
/// The caller may append more lines to the table.
pub fn table(dir: &Path, port: u16, seeds: &[u16]) -> Result<String> {
    let secret = dir.join("cluster-secret");
    if !secret.exists() {
        std::fs::write(&secret, SECRET)?;
    }
    let seeds: Vec<String> = seeds.iter().map(|port| format!("\"127.0.0.1:{port}\"")).collect();
    Ok(format!(
        "[cluster]\nlisten = \"127.0.0.1:{port}\"\nseeds = [{}]\nsecret_file = {secret:?}\n",
        seeds.join(", ")
    ))
}

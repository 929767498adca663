//! Starts a cluster of nodes that share a ClickHouse server.

use std::{path::Path, time::Duration};

use anyhow::{Result, ensure};

use crate::{
    process::{Location, Node, free_port},
    store_server::StoreServer,
    wait_for,
};

const STARTUP_TIMEOUT: Duration = Duration::from_secs(60);
/// The cluster secret that all nodes of a test share.
pub const SECRET: &str = "nobody else would say this, and it is long enough\n";

/// Nodes 1, 2, ... and their ClickHouse server. All of them are killed when the test ends.
pub struct Cluster {
    pub store: StoreServer,
    pub nodes: Vec<Node>,
}

impl Cluster {
    /// Starts the nodes and waits until each sees all others as ready. `grpc` holds extra lines for the
    /// `[grpc]` table.
    pub async fn start(dir: &Path, count: u16, grpc: &str) -> Result<Self> {
        Self::start_at(&Location::default(), dir, count, grpc).await
    }

    /// Like `start`, for a thread that has entered the network namespace `place`.
    pub async fn start_at(place: &Location, dir: &Path, count: u16, grpc: &str) -> Result<Self> {
        let mut store = StoreServer::configure(&dir.join("store"))?;
        store.start().await?;
        let ports: Vec<u16> = (0..count).map(|_| free_port()).collect();
        let mut nodes = Vec::new();
        for (node_id, port) in (1..).zip(&ports) {
            let table = table(dir, *port, &ports)?;
            let configuration = format!("{grpc}\n{}\n{table}", store.node_configuration());
            let dir = dir.join(format!("node-{node_id}"));
            let mut node = Node::configure_in(&dir, node_id, place.clone(), &configuration)?;
            node.spawn()?;
            nodes.push(node);
        }
        for node in &mut nodes {
            node.ready().await?;
        }
        let cluster = Self { store, nodes };
        for node in &cluster.nodes {
            wait_for("a node to see all others", STARTUP_TIMEOUT, async || {
                let url = format!("{}/v1/cluster/members", node.http_url());
                let text =
                    metaflow_tls::http::builder().no_proxy().build()?.get(url).send().await?.text().await?;
                ensure!(text.matches("\"state\":\"ready\"").count() == usize::from(count), "{text}");
                anyhow::Ok(())
            })
            .await?;
        }
        Ok(cluster)
    }

    /// The addresses that agents connect to.
    pub fn servers(&self) -> Vec<String> {
        self.nodes.iter().map(Node::grpc_address).collect()
    }
}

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

//! The standalone store (`metaflow store`): embedded ClickHouse behind a network listener.
//!
//! The engine stays on loopback and in its sandbox. This process holds the TLS key and relays connections
//! (`relay`): from nodes and other shards to the engine, and from the engine to those shards.

mod relay;

use std::{
    collections::BTreeMap, fs::DirBuilder, net::SocketAddr, os::unix::fs::DirBuilderExt as _, path::Path,
    sync::Arc,
};

use anyhow::{Context as _, ensure};
use metaflow_engine::{
    process::opening::Passwords,
    regions::Shard,
    supervisor::{self, Engine, Shards},
};
use tokio::task::JoinSet;

pub(crate) use relay::Peer;

/// What a standalone store runs.
pub(crate) struct Config {
    pub(crate) engine: supervisor::Config,
    pub(crate) listen: SocketAddr,
    pub(crate) tls: Option<metaflow_tls::Server>,
    /// This store's shard, and the other shards of all regions.
    pub(crate) shards: Option<(Shard, BTreeMap<Shard, Peer>)>,
}

/// A running store.
pub(crate) struct Server {
    pub(crate) address: SocketAddr,
    engine: Engine,
    _relays: JoinSet<()>,
}

impl Server {
    pub(crate) async fn start(Config { mut engine, listen, tls, shards }: Config) -> anyhow::Result<Self> {
        super::open_files::raise_limit();
        let listener = super::listen(listen).with_context(|| format!("failed to listen on {listen}"))?;
        let address = listener.local_addr()?;
        let mut tunnels = vec![];
        let number = shards.as_ref().map_or(0, |(own, _)| own.number);
        check_shard_number(&engine.dir, number)?;
        if let Some((own, peers)) = shards {
            let mut ports = BTreeMap::new();
            for (name, peer) in peers {
                let tunnel = super::listen(([127, 0, 0, 1], 0).into()).context("failed to open a tunnel")?;
                ports.insert(name, tunnel.local_addr()?.port());
                tunnels.push((tunnel, peer));
            }
            engine.shards = Some(Shards { own, ports });
        }
        let directory = engine.dir.clone();
        let engine = Engine::start(engine).await.context("failed to start the store")?;
        let passwords = Passwords::load(&directory).context("failed to read the store's passwords")?;
        let mut relays = JoinSet::new();
        relays.spawn(relay::to_engine(listener, tls, passwords, engine.servers()));
        for (tunnel, peer) in tunnels {
            relays.spawn(relay::to_peer(tunnel, passwords, Arc::new(peer)));
        }
        super::warn_without_sandbox();
        Ok(Self { address, engine, _relays: relays })
    }

    pub(crate) async fn stop(self) {
        self.engine.stop().await;
    }
}

/// Agents resend batches by a shard's number, and a second shard with rollups would double the counts.
fn check_shard_number(directory: &Path, number: u32) -> anyhow::Result<()> {
    let created = DirBuilder::new().recursive(true).mode(0o700).create(directory);
    created.with_context(|| format!("failed to create --data {}", directory.display()))?;
    // Data without a number is from an engine that was its region's only one.
    let pinned =
        super::data_dir::pin_shard(directory, if directory.join("data").exists() { 0 } else { number })?;
    ensure!(
        pinned == number,
        "--data {} has the rows of shard {pinned}: pass --shard-number {pinned}, or use an empty directory",
        directory.display()
    );
    Ok(())
}

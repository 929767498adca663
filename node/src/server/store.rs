//! The standalone store (`metaflow store`): embedded ClickHouse behind a network listener.
//!
//! The engine stays on loopback and in its sandbox. This process holds the TLS key and relays connections
//! (`relay`): from nodes and other regions' stores to the engine, and from the engine to those stores.

mod relay;

use std::{collections::BTreeMap, net::SocketAddr, sync::Arc};

use anyhow::Context as _;
use metaflow_engine::{
    process::opening::Passwords,
    supervisor::{self, Engine, Shards},
};
use tokio::task::JoinSet;

pub(crate) use relay::Peer;

/// What a standalone store runs.
pub(crate) struct Config {
    pub(crate) engine: supervisor::Config,
    pub(crate) listen: SocketAddr,
    pub(crate) tls: Option<metaflow_tls::Server>,
    /// This store's region, and the stores of the other regions.
    pub(crate) regions: Option<(String, BTreeMap<String, Peer>)>,
}

/// A running store.
pub(crate) struct Server {
    pub(crate) address: SocketAddr,
    engine: Engine,
    _relays: JoinSet<()>,
}

impl Server {
    pub(crate) async fn start(Config { mut engine, listen, tls, regions }: Config) -> anyhow::Result<Self> {
        super::open_files::raise_limit();
        let listener = super::listen(listen).with_context(|| format!("failed to listen on {listen}"))?;
        let address = listener.local_addr()?;
        let mut tunnels = vec![];
        if let Some((region, peers)) = regions {
            let mut ports = BTreeMap::new();
            for (name, peer) in peers {
                let tunnel = super::listen(([127, 0, 0, 1], 0).into()).context("failed to open a tunnel")?;
                ports.insert(name, tunnel.local_addr()?.port());
                tunnels.push((tunnel, peer));
            }
            engine.shards = Some(Shards { region, ports });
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

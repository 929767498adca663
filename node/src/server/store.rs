//! The standalone store (`metaflow store`): embedded ClickHouse behind a network listener.
//!
//! The engine stays on loopback and in its sandbox. This process holds the TLS key and relays connections
//! (`relay`): from nodes and other servers to the engine, and from the engine to those servers (`peers`).

mod peers;
mod relay;

use std::{
    io,
    net::{Ipv4Addr, SocketAddr},
};

use anyhow::Context as _;
use metaflow_actors::store::Store;
use metaflow_engine::{
    process::opening::Passwords,
    supervisor::{self, Engine, Peering},
};
use tokio::{
    net::{TcpListener, TcpSocket},
    task::JoinSet,
};

use crate::config::BackupTarget;
pub(crate) use peers::Transport;

/// What a standalone store runs.
pub(crate) struct Config {
    pub(crate) engine: supervisor::Config,
    pub(crate) listen: SocketAddr,
    /// The URL that identifies it. Default: that of the address that it listens on.
    pub(crate) url: Option<String>,
    pub(crate) tls: Option<metaflow_tls::Server>,
    pub(crate) transport: Transport,
    pub(crate) backups: Option<BackupTarget>,
}

/// A running store.
pub(crate) struct Server {
    pub(crate) url: String,
    engine: Engine,
    _tasks: JoinSet<()>,
}

impl Server {
    pub(crate) async fn start(
        Config { mut engine, listen, url, tls, transport, backups }: Config,
    ) -> anyhow::Result<Self> {
        super::open_files::raise_limit();
        let listener = super::listen(listen).with_context(|| format!("failed to listen on {listen}"))?;
        let (scheme, address) = (if tls.is_some() { "https" } else { "http" }, listener.local_addr()?);
        let url = url.unwrap_or_else(|| format!("{scheme}://{address}"));
        let tunnel = listen_on_loopback().context("failed to open the tunnel to other servers")?;
        engine.peering = Some(Peering { url: url.clone(), tunnel_port: tunnel.local_addr()?.port() });
        if let Some(target) = &backups {
            engine.backups =
                Some(super::backup_target::open(target, transport.insecure).await.context("--backups")?);
        }
        let directory = engine.dir.clone();
        let engine = Engine::start(engine).await.context("failed to start the store")?;
        let passwords = Passwords::load(&directory).context("failed to read the store's passwords")?;
        let peers = peers::Peers::new(Store::embedded(&engine, 0), url.clone(), transport);
        let mut tasks = JoinSet::new();
        tasks.spawn(relay::to_engine(listener, tls, passwords.clone(), engine.servers()));
        tasks.spawn(relay::to_peers(tunnel, passwords, peers.clone()));
        tasks.spawn(peers.follow());
        super::warn_without_sandbox();
        Ok(Self { url, engine, _tasks: tasks })
    }

    pub(crate) async fn stop(self) {
        self.engine.stop().await;
    }
}

/// Listens on every loopback address and no other, because the address says which server a connection is for.
fn listen_on_loopback() -> io::Result<TcpListener> {
    let socket = TcpSocket::new_v4()?;
    socket.bind_device(Some(b"lo"))?;
    socket.bind((Ipv4Addr::UNSPECIFIED, 0).into())?;
    socket.listen(super::BACKLOG)
}

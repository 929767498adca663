//! Relays a standalone store's connections, adding and removing TLS.
//!
//! The engine's `front` decides who reaches ClickHouse. Passwords are checked here too, so that connections
//! without one can be evicted and never cause a connection to another shard.

use std::{
    io,
    sync::{Arc, Mutex, PoisonError},
    time::Duration,
};

use metaflow_actors::store::Servers;
use metaflow_engine::process::opening::{Opening, Passwords, native_error};
use rustix::net::sockopt;
use tokio::{
    io::{AsyncRead, AsyncWrite, AsyncWriteExt as _},
    net::{TcpListener, TcpStream},
    sync::{Semaphore, watch},
    time::timeout,
};
use tokio_util::{either::Either, sync::CancellationToken};

use crate::api::connections::{self, ListenerSettings, Rank, Slot, Stream};
use crate::monitoring::metrics::{Connections, Listener};

/// ClickHouse serves as many connections, each with a thread.
const CONNECTIONS_MAX: usize = 1_024;
const OPENING_TIMEOUT: Duration = Duration::from_secs(10);
/// For the TCP and TLS handshakes with another shard. Shorter than a node waits for its probe, so that the
/// node gets the reason.
const CONNECT_TIMEOUT: Duration = Duration::from_secs(2);
/// A connection to another shard is closed after this long without an acknowledgment, which ends the queries
/// that wait for it.
const LINK_TIMEOUT: Duration = Duration::from_secs(8);
const KEEPALIVE_INTERVAL: Duration = Duration::from_secs(2);
const BUFFER_BYTES: usize = 64 << 10;
/// ClickHouse's error code.
const NETWORK_ERROR: u32 = 210;

/// The store of another shard.
pub(crate) struct Peer {
    host: String,
    port: u16,
    tls: Option<metaflow_tls::Client>,
    /// Why the last attempt to connect failed.
    failure: Mutex<Option<String>>,
    /// After a failure only one attempt runs at a time, so that waiting queries do not pile up in the engine.
    retry: Semaphore,
}

/// Relays connections to the engine, until the task is aborted.
pub(super) async fn to_engine(
    listener: TcpListener,
    tls: Option<metaflow_tls::Server>,
    passwords: Passwords,
    engine: watch::Receiver<Servers>,
) {
    serve(listener, tls, passwords, move |client, opening| {
        let address = engine.borrow().urls.concat().replace("http://", "");
        async move {
            let front = TcpStream::connect(address).await?;
            front.set_nodelay(true)?;
            relay(client, &opening, front).await
        }
    })
    .await;
}

/// Relays the engine's connections to another shard, until the task is aborted.
pub(super) async fn to_peer(listener: TcpListener, passwords: Passwords, peer: Arc<Peer>) {
    serve(listener, None, passwords, move |mut client, opening| {
        let peer = Arc::clone(&peer);
        async move {
            if !(opening.is_native && opening.has_password) {
                return Ok(());
            }
            match peer.connect().await {
                Ok(store) => relay(client, &opening, store).await,
                Err(reason) => client.write_all(&native_error(NETWORK_ERROR, &reason)).await,
            }
        }
    })
    .await;
}

async fn serve<F: Future<Output = io::Result<()>> + Send + 'static>(
    listener: TcpListener,
    tls: Option<metaflow_tls::Server>,
    passwords: Passwords,
    handler: impl Fn(Stream, Opening) -> F + Send + Sync + 'static,
) {
    let (connections_max, metrics) = (CONNECTIONS_MAX, Connections::default());
    let settings = ListenerSettings { listener: Listener::Http, tls, connections_max, metrics };
    let handler = Arc::new(handler);
    connections::serve(listener, settings, CancellationToken::new(), move |mut client, slot: Slot| {
        let handler = Arc::clone(&handler);
        async move {
            let opening = timeout(OPENING_TIMEOUT, Opening::read(&mut client, &passwords)).await;
            let Ok(Ok(opening)) = opening else { return };
            if opening.has_password {
                slot.set(Rank::Peer);
            }
            if let Err(error) = handler(client, opening).await {
                tracing::debug!(%error, "a relayed connection failed");
            }
        }
    })
    .await;
}

async fn relay(
    mut client: Stream,
    opening: &Opening,
    mut server: impl AsyncRead + AsyncWrite + Unpin,
) -> io::Result<()> {
    server.write_all(&opening.received).await?;
    server.flush().await?;
    tokio::io::copy_bidirectional_with_sizes(&mut client, &mut server, BUFFER_BYTES, BUFFER_BYTES).await?;
    Ok(())
}

impl Peer {
    pub(crate) fn new(host: &str, port: u16, tls: Option<metaflow_tls::Client>) -> Self {
        let host = host.trim_matches(['[', ']']).to_owned();
        Self { host, port, tls, failure: Mutex::default(), retry: Semaphore::new(1) }
    }

    async fn connect(&self) -> Result<impl AsyncRead + AsyncWrite + Unpin + use<>, String> {
        let failure = || self.failure.lock().unwrap_or_else(PoisonError::into_inner);
        let last_failure = failure().clone();
        let _turn = last_failure.map(|reason| self.retry.try_acquire().map_err(|_| reason)).transpose()?;
        let connected = timeout(CONNECT_TIMEOUT, Box::pin(self.open())).await;
        let connected = connected
            .unwrap_or_else(|_| Err(anyhow::anyhow!("timed out")))
            .map_err(|error| format!("failed to connect to {}:{}: {error:#}", self.host, self.port));
        let earlier = std::mem::replace(&mut *failure(), connected.as_ref().err().cloned());
        match (&connected, earlier) {
            (Err(error), None) => tracing::warn!(error, "another shard is unreachable"),
            (Ok(_), Some(_)) => tracing::info!(host = self.host, "another shard is reachable again"),
            _ => {}
        }
        connected
    }

    async fn open(&self) -> anyhow::Result<Either<TcpStream, Box<metaflow_tls::ClientStream>>> {
        let Some(tls) = &self.tls else {
            let stream = TcpStream::connect((self.host.as_str(), self.port)).await?;
            configure(&stream)?;
            return Ok(Either::Left(stream));
        };
        let stream = tls.connect(&self.host, self.port).await?;
        configure(stream.get_ref().0)?;
        Ok(Either::Right(Box::new(stream)))
    }
}

fn configure(stream: &TcpStream) -> io::Result<()> {
    stream.set_nodelay(true)?;
    sockopt::set_socket_keepalive(stream, true)?;
    sockopt::set_tcp_keepidle(stream, KEEPALIVE_INTERVAL)?;
    sockopt::set_tcp_keepintvl(stream, KEEPALIVE_INTERVAL)?;
    Ok(sockopt::set_tcp_user_timeout(stream, LINK_TIMEOUT.as_millis() as u32)?)
}

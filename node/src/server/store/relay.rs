//! Relays a standalone store's connections, adding and removing TLS.
//!
//! The engine's `front` decides who reaches ClickHouse. Passwords are checked here too, so that connections
//! without one can be evicted and never cause a connection to another server.

use std::{io, sync::Arc, time::Duration};

use metaflow_actors::store::Servers;
use metaflow_engine::process::opening::{Opening, Passwords, native_error};
use tokio::{
    io::{AsyncRead, AsyncWrite, AsyncWriteExt as _},
    net::{TcpListener, TcpStream},
    sync::watch,
    time::timeout,
};
use tokio_util::{either::Either, sync::CancellationToken};

use super::peers::Peers;
use crate::api::connections::{self, ListenerSettings, Rank, Slot, Stream};
use crate::monitoring::metrics::{Connections, Listener};

/// ClickHouse serves as many connections, each with a thread.
const CONNECTIONS_MAX: usize = 1_024;
const OPENING_TIMEOUT: Duration = Duration::from_secs(10);
const BUFFER_BYTES: usize = 64 << 10;
/// ClickHouse's error code.
const NETWORK_ERROR: u32 = 210;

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

/// Relays the engine's connections to other servers, until the task is aborted.
pub(super) async fn to_peers(listener: TcpListener, passwords: Passwords, peers: Peers) {
    serve(listener, None, passwords, move |mut client, opening| {
        let peers = peers.clone();
        async move {
            let (Either::Left(socket), true) = (&client, opening.is_native && opening.has_password) else {
                return Ok(());
            };
            match peers.connect(socket.local_addr()?.ip()).await {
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
    let (handler, passwords) = (Arc::new(handler), Arc::new(passwords));
    connections::serve(listener, settings, CancellationToken::new(), move |mut client, slot: Slot| {
        let (handler, passwords) = (Arc::clone(&handler), Arc::clone(&passwords));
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

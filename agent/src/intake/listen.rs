//! Listening sockets that never fail the agent, because any local user can take a port first.

use std::{io, net::SocketAddr, sync::Arc, time::Duration};

use tokio::{
    net::{TcpListener, TcpStream},
    sync::Semaphore,
    time::sleep,
};

use crate::metrics::Metrics;

const BIND_RETRY_INTERVAL: Duration = Duration::from_secs(5);
/// Pause after a failure that is likely to repeat, such as a lack of file descriptors.
const ACCEPT_RETRY_INTERVAL: Duration = Duration::from_millis(100);
/// Maximum connections per address. Others wait in the kernel's queue.
const CONNECTIONS_MAX: usize = 128;

/// Retries `bind` until it succeeds.
pub(super) async fn bind<T, F: Future<Output = io::Result<T>>>(
    address: SocketAddr,
    metrics: &Metrics,
    bind: impl Fn(SocketAddr) -> F,
) -> T {
    let mut has_failed = false;
    loop {
        match bind(address).await {
            Ok(socket) => {
                tracing::info!(%address, "listening for telemetry");
                return socket;
            }
            Err(error) if !std::mem::replace(&mut has_failed, true) => {
                tracing::error!(%address, %error, "failed to listen for telemetry; retrying");
                metrics.record_error(&format!("failed to listen on {address}: {error}"));
            }
            Err(_) => {}
        }
        sleep(BIND_RETRY_INTERVAL).await;
    }
}

/// Serves each connection, with its peer's address, in a task of its own. Never returns.
pub(super) async fn accept<F: Future<Output = ()> + Send + 'static>(
    address: SocketAddr,
    metrics: Arc<Metrics>,
    serve: impl Fn(TcpStream, SocketAddr) -> F,
) {
    let listener = bind(address, &metrics, TcpListener::bind).await;
    let connections = Arc::new(Semaphore::new(CONNECTIONS_MAX));
    while let Ok(permit) = Arc::clone(&connections).acquire_owned().await {
        let Ok((stream, peer)) = listener.accept().await else {
            sleep(ACCEPT_RETRY_INTERVAL).await;
            continue;
        };
        // Keepalive frees the place of a peer that has vanished.
        let options =
            stream.set_nodelay(true).and_then(|()| socket2::SockRef::from(&stream).set_keepalive(true));
        if let Err(error) = options {
            tracing::debug!(%error, "failed to set socket options");
        }
        let connection = serve(stream, canonical(peer));
        tokio::spawn(async move {
            connection.await;
            drop(permit);
        });
    }
}

/// Unwraps an IPv4 address that an IPv6 socket reports.
pub(super) fn canonical(address: SocketAddr) -> SocketAddr {
    (address.ip().to_canonical(), address.port()).into()
}

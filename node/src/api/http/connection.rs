//! Request timeouts and graceful shutdown for HTTP connections.

use std::time::Duration;

use axum::Router;
use futures::future::BoxFuture;
use hyper::{server::conn::http1, service::service_fn};
use hyper_util::rt::{TokioIo, TokioTimer};
use tokio::{net::TcpListener, sync::mpsc};
use tokio_util::sync::CancellationToken;
use tower_service::Service as _;

use crate::api::connections::{self, ListenerSettings, Rank, Slot, Stream};

/// Time from opening a connection, or from its last response, until the next request's headers are complete.
/// Doubles as the idle timeout.
const HEADER_TIMEOUT: Duration = Duration::from_secs(30);
/// Buffer limit for request headers and for response data waiting for the socket.
const BUFFER_BYTES_MAX: usize = 64 << 10;

/// Takes what runs on a connection once it has left HTTP. That keeps the connection's slot, and ends with the
/// listener.
#[derive(Clone)]
pub(super) struct AfterUpgrade(pub(super) mpsc::Sender<BoxFuture<'static, ()>>);

/// Serves until `stop` is canceled, then lets in-flight requests finish.
pub(crate) async fn serve(
    listener: TcpListener,
    router: Router,
    settings: ListenerSettings,
    stop: CancellationToken,
) {
    let stopping = stop.clone();
    let handler = move |stream, slot| serve_one(stream, slot, router.clone(), stopping.clone());
    connections::serve(listener, settings, stop, handler).await;
}

async fn serve_one(stream: Stream, slot: Slot, router: Router, stop: CancellationToken) {
    let Some(sender) = connections::sender_address(&stream) else { return };
    let (after_upgrade, mut sessions) = mpsc::channel(1);
    let service = service_fn(|mut request| {
        request.extensions_mut().insert(AfterUpgrade(after_upgrade.clone()));
        request.extensions_mut().insert(sender);
        request.extensions_mut().insert(slot.clone());
        router.clone().call(request)
    });
    let connection = http1::Builder::new()
        .timer(TokioTimer::new())
        .header_read_timeout(HEADER_TIMEOUT)
        .max_buf_size(BUFFER_BYTES_MAX)
        .serve_connection(TokioIo::new(stream), service)
        .with_upgrades();
    tokio::pin!(connection);
    let ended = tokio::select! {
        ended = connection.as_mut() => ended,
        () = stop.cancelled() => {
            connection.as_mut().graceful_shutdown();
            connection.await
        }
    };
    if let Err(error) = ended {
        tracing::debug!(%error, "HTTP connection closed");
    } else if let Ok(session) = sessions.try_recv() {
        slot.set(Rank::Authorized);
        stop.run_until_cancelled(session).await;
    }
}

//! What is said over a connection of the HTTP server: how long a client may take for a request, and how
//! connections end when the node stops.

use std::time::Duration;

use axum::Router;
use hyper::{server::conn::http1, service::service_fn};
use hyper_util::rt::{TokioIo, TokioTimer};
use tokio::net::TcpListener;
use tokio_util::sync::CancellationToken;
use tower_service::Service as _;

use crate::connections::{self, Door, Slot, Stream};

/// Time from a connection's opening, or from its last answer, to the end of the next request's head. It also
/// ends idle connections.
const HEAD_TIMEOUT: Duration = Duration::from_secs(30);
/// Bytes of a request's head, and of an answer that wait for the socket.
const BUFFER_BYTES_MAX: usize = 64 << 10;

/// Serves until `stop`, then lets running requests end.
pub(crate) async fn serve(listener: TcpListener, router: Router, door: Door, stop: CancellationToken) {
    let stopping = stop.clone();
    let talk = move |stream, slot| serve_one(stream, slot, router.clone(), stopping.clone());
    connections::serve(listener, door, stop, talk).await;
}

async fn serve_one(stream: Stream, slot: Slot, router: Router, stop: CancellationToken) {
    let service = service_fn(|mut request| {
        request.extensions_mut().insert(slot.clone());
        router.clone().call(request)
    });
    let connection = http1::Builder::new()
        .timer(TokioTimer::new())
        .header_read_timeout(HEAD_TIMEOUT)
        .max_buf_size(BUFFER_BYTES_MAX)
        .serve_connection(TokioIo::new(stream), service);
    tokio::pin!(connection);
    let ended = tokio::select! {
        ended = connection.as_mut() => ended,
        () = stop.cancelled() => {
            connection.as_mut().graceful_shutdown();
            connection.await
        }
    };
    if let Err(error) = ended {
        tracing::debug!(%error, "an HTTP connection ended");
    }
}

//! HTTP/2 limits and call deadlines for gRPC connections.
//!
//! [`http`] limits how much memory a client can make the node hold. hyper's own buffers have a fixed size, so
//! an idle agent connection takes about 45 KB.

#[cfg(test)]
mod tests;

use std::{io::Cursor, pin::pin, time::Duration};

use futures::TryFutureExt as _;
use hyper::{server::conn::http2, service::service_fn};
use hyper_util::rt::{TokioIo, TokioTimer};
use tokio::{
    io::{AsyncRead, AsyncReadExt as _, AsyncWrite},
    net::TcpListener,
};
use tokio_util::sync::CancellationToken;
use tonic::{
    Status,
    codegen::http::{HeaderMap, header},
    service::Routes,
};
use tower_service::Service as _;

use super::caller::Caller;
use super::deadline;
use super::stalled::{self, TrackedBody};
use crate::api::connections::{self, ListenerSettings, Rank, Slot, Stream};
use crate::auth::cluster_secret::{self, FromNode, Secret};

/// Length of the HTTP/2 client connection preface (RFC 9113, 3.4).
const PREFACE_BYTES: usize = 24;
/// Timeout for the preface, which hyper would wait for indefinitely.
const PREFACE_TIMEOUT: Duration = Duration::from_secs(if cfg!(test) { 1 } else { 10 });
/// Idle time after which a client is pinged.
const KEEPALIVE: Duration = Duration::from_secs(if cfg!(test) { 1 } else { 20 });
/// Timeout for the ping response.
const KEEPALIVE_TIMEOUT: Duration = Duration::from_secs(if cfg!(test) { 1 } else { 10 });
/// Maximum number of streams per connection. An agent needs two.
const STREAMS_MAX: u32 = 8;
/// Per-stream flow-control window. Enough for 6 MB/s at a 10 ms round trip.
const WINDOW_BYTES: u32 = 64 << 10;
/// Twice the sum of all stream windows, so that a blocked stream cannot stall the heartbeats on another.
const CONNECTION_WINDOW_BYTES: u32 = 2 * STREAMS_MAX * WINDOW_BYTES;
/// Per-stream send buffer, in addition to the message being sent.
const SEND_BYTES_MAX: usize = 64 << 10;
/// Maximum size of a request's headers.
const HEADER_BYTES_MAX: u32 = 16 << 10;

/// Serves until `stop` is canceled, then waits for all streams to end.
pub(super) async fn serve(
    listener: TcpListener,
    routes: Routes,
    settings: ListenerSettings,
    secret: Option<Secret>,
    stop: CancellationToken,
) {
    let stopping = stop.clone();
    let handler =
        move |stream, slot| serve_one(stream, slot, routes.clone(), secret.clone(), stopping.clone());
    connections::serve(listener, settings, stop, handler).await;
}

/// Serves a client until it disconnects or, after `stop`, until its streams end.
async fn serve_one(
    stream: Stream,
    slot: Slot,
    routes: Routes,
    secret: Option<Secret>,
    stop: CancellationToken,
) {
    let Some(sender) = connections::sender_address(&stream) else { return };
    let (mut reader, writer) = tokio::io::split(stream);
    let mut preface = [0; PREFACE_BYTES];
    let reading = tokio::time::timeout(PREFACE_TIMEOUT, reader.read_exact(&mut preface));
    let Some(Ok(Ok(_))) = stop.run_until_cancelled(reading).await else {
        tracing::debug!("gRPC connection closed before the client sent its preface");
        return;
    };
    if let Some(secret) = secret.filter(|_| preface == *cluster_secret::PREFACE) {
        // Boxed, so that the connections of agents do not pay for the state of a handshake.
        return Box::pin(serve_node(tokio::io::join(reader, writer), slot, routes, secret, stop)).await;
    }
    // Replay the preface for hyper.
    let stream = tokio::io::join(Cursor::new(preface).chain(reader), writer);
    serve_calls(stream, slot, routes, sender, stop).await;
}

/// Serves another node, for as long as the secret that it authenticates with is valid.
async fn serve_node<S>(stream: S, slot: Slot, routes: Routes, secret: Secret, stop: CancellationToken)
where
    S: AsyncRead + AsyncWrite + Unpin + Send + 'static,
{
    let handshake = tokio::time::timeout(PREFACE_TIMEOUT, secret.accept(stream));
    match stop.run_until_cancelled(handshake).await {
        Some(Ok(Ok((stream, key)))) => {
            slot.set(Rank::Peer);
            tokio::select! {
                () = serve_calls(stream, slot, routes, FromNode, stop) => {}
                () = secret.retired(&key) => tracing::info!("closed a peer connection: secret removed"),
            }
        }
        Some(Ok(Err(error))) => tracing::debug!(%error, "a peer failed to authenticate as a node"),
        Some(Err(_)) | None => {}
    }
}

/// `client` is added to each request as an extension.
async fn serve_calls<S>(
    stream: S,
    slot: Slot,
    routes: Routes,
    client: impl Copy + Send + Sync + 'static,
    stop: CancellationToken,
) where
    S: AsyncRead + AsyncWrite + Unpin + Send + 'static,
{
    let caller = Caller::new(slot);
    let service = service_fn(|mut request| {
        let time =
            reject_browsers(request.headers()).and_then(|()| deadline::requested_timeout(request.headers()));
        request.extensions_mut().insert(caller.clone());
        request.extensions_mut().insert(client);
        deadline::enforce(time, routes.clone().call(request)).map_ok(|response| response.map(TrackedBody))
    });
    let mut connection = pin!(http().serve_connection(TokioIo::new(stream), service));
    let ended = tokio::select! {
        ended = connection.as_mut() => ended,
        () = stop.cancelled() => {
            connection.as_mut().graceful_shutdown();
            connection.await
        }
    };
    if let Err(error) = ended {
        tracing::debug!(error = &error as &dyn std::error::Error, "gRPC connection closed");
    }
}

/// Rejects requests from browsers. They add `Origin` to every request that a web page could abuse, and gRPC
/// clients never do.
fn reject_browsers(head: &HeaderMap) -> Result<(), Status> {
    let content_type = head.get(header::CONTENT_TYPE).map(|value| value.as_bytes());
    let is_grpc = content_type.is_some_and(|value| value.starts_with(b"application/grpc"));
    if is_grpc && !head.contains_key(header::ORIGIN) {
        return Ok(());
    }
    Err(Status::permission_denied("this port is for agents and nodes, not browsers: use http.listen"))
}

/// An HTTP/2 server with limits for untrusted clients. Frames are limited to 16 KiB, the minimum that the
/// standard allows.
fn http() -> http2::Builder<stalled::StreamExecutor> {
    let mut http = http2::Builder::new(stalled::StreamExecutor);
    http.timer(TokioTimer::new())
        .keep_alive_interval(KEEPALIVE)
        .keep_alive_timeout(KEEPALIVE_TIMEOUT)
        .max_concurrent_streams(STREAMS_MAX)
        .initial_stream_window_size(WINDOW_BYTES)
        .initial_connection_window_size(CONNECTION_WINDOW_BYTES)
        .max_send_buf_size(SEND_BYTES_MAX)
        .max_header_list_size(HEADER_BYTES_MAX)
        // An agent sends headers only twice per connection, so the HPACK dynamic table is useless.
        .header_table_size(0);
    http
}

//! What is said over a connection of the gRPC server: HTTP/2 with bounds, each call within its time.
//!
//! Bound: what one client may make the node keep is set in [`http`]. hyper's own buffers have a fixed size,
//! so an agent that is connected and says nothing takes about 45 KB.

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

use super::{
    FromNode, Secret,
    caller::Caller,
    deadline, secret,
    unread::{self, Answer},
};
use crate::connections::{self, Door, Rank, Slot, Stream};

/// Length of what every HTTP/2 client says first (RFC 9113, 3.4).
const PREFACE_BYTES: usize = 24;
/// Time for these bytes: hyper would wait for them for ever.
const PREFACE_TIMEOUT: Duration = Duration::from_secs(if cfg!(test) { 1 } else { 10 });
/// A client that has said nothing for so long is asked whether it is still there.
const KEEPALIVE: Duration = Duration::from_secs(if cfg!(test) { 1 } else { 20 });
/// Time to answer that question.
const KEEPALIVE_TIMEOUT: Duration = Duration::from_secs(if cfg!(test) { 1 } else { 10 });
/// Streams of one connection; an agent needs two.
const STREAMS_MAX: u32 = 8;
/// Bytes that a stream may send before they are read. Enough for 6 MB/s at 10 ms.
const WINDOW_BYTES: u32 = 64 << 10;
/// Twice what all streams together may send: a stream that has to wait must not stop the heartbeats beside
/// it.
const CONNECTION_WINDOW_BYTES: u32 = 2 * STREAMS_MAX * WINDOW_BYTES;
/// Bytes that wait in a stream to be sent, beside the message that is being sent.
const SEND_BYTES_MAX: usize = 64 << 10;
/// Largest head of a request.
const HEAD_BYTES_MAX: u32 = 16 << 10;

/// Serves until `stop`, then until every stream has ended.
pub(super) async fn serve(
    listener: TcpListener,
    routes: Routes,
    door: Door,
    secret: Option<Secret>,
    stop: CancellationToken,
) {
    let stopping = stop.clone();
    let talk = move |stream, slot| serve_one(stream, slot, routes.clone(), secret.clone(), stopping.clone());
    connections::serve(listener, door, stop, talk).await;
}

/// Serves a client until it leaves or, after `stop`, until its streams have ended.
async fn serve_one(
    stream: Stream,
    slot: Slot,
    routes: Routes,
    secret: Option<Secret>,
    stop: CancellationToken,
) {
    let (mut reader, writer) = tokio::io::split(stream);
    let mut preface = [0; PREFACE_BYTES];
    let reading = tokio::time::timeout(PREFACE_TIMEOUT, reader.read_exact(&mut preface));
    let Some(Ok(Ok(_))) = stop.run_until_cancelled(reading).await else {
        tracing::debug!("a gRPC connection ended before its client said anything");
        return;
    };
    if let Some(secret) = secret.filter(|_| preface == *secret::PREFACE) {
        // Boxed, so that the connections of agents do not pay for the state of a handshake.
        return Box::pin(serve_node(tokio::io::join(reader, writer), slot, routes, secret, stop)).await;
    }
    // hyper reads the preface again.
    let stream = tokio::io::join(Cursor::new(preface).chain(reader), writer);
    serve_calls(stream, slot, routes, None, stop).await;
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
                () = serve_calls(stream, slot, routes, Some(FromNode), stop) => {}
                () = secret.retired(&key) => tracing::info!("closed a peer connection: secret removed"),
            }
        }
        Some(Ok(Err(error))) => tracing::debug!(%error, "a peer failed to authenticate as a node"),
        Some(Err(_)) | None => {}
    }
}

async fn serve_calls<S>(
    stream: S,
    slot: Slot,
    routes: Routes,
    from_node: Option<FromNode>,
    stop: CancellationToken,
) where
    S: AsyncRead + AsyncWrite + Unpin + Send + 'static,
{
    let caller = Caller::new(slot);
    let service = service_fn(|mut request| {
        let time = refuse_pages(request.headers()).and_then(|()| deadline::given(request.headers()));
        request.extensions_mut().insert(caller.clone());
        if let Some(from_node) = from_node {
            request.extensions_mut().insert(from_node);
        }
        deadline::enforce(time, routes.clone().call(request)).map_ok(|response| response.map(Answer))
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
        tracing::debug!(error = &error as &dyn std::error::Error, "a gRPC connection ended");
    }
}

/// Refuses what a web page sends. A browser adds `Origin` to every request that a page could do harm with,
/// and no program that speaks gRPC does.
fn refuse_pages(head: &HeaderMap) -> Result<(), Status> {
    let content_type = head.get(header::CONTENT_TYPE).map(|value| value.as_bytes());
    let is_grpc = content_type.is_some_and(|value| value.starts_with(b"application/grpc"));
    if is_grpc && !head.contains_key(header::ORIGIN) {
        return Ok(());
    }
    Err(Status::permission_denied("this port is for agents and nodes, not for web pages: ask http.listen"))
}

/// HTTP/2 with bounds for whoever may connect. The bound of a frame is 16 KiB, the smallest that the standard
/// allows.
fn http() -> http2::Builder<unread::Streams> {
    let mut http = http2::Builder::new(unread::Streams);
    http.timer(TokioTimer::new())
        .keep_alive_interval(KEEPALIVE)
        .keep_alive_timeout(KEEPALIVE_TIMEOUT)
        .max_concurrent_streams(STREAMS_MAX)
        .initial_stream_window_size(WINDOW_BYTES)
        .initial_connection_window_size(CONNECTION_WINDOW_BYTES)
        .max_send_buf_size(SEND_BYTES_MAX)
        .max_header_list_size(HEAD_BYTES_MAX)
        // An agent sends two heads in the life of its connection: a table that shortens later ones is of no
        // use.
        .header_table_size(0);
    http
}

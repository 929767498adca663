//! Clients that disconnect early or stall.

use std::{convert::Infallible, net::SocketAddr, time::Duration};

use axum::body::Body;
use hyper::{Request, Response, body::Incoming, client::conn::http2};
use hyper_util::rt::{TokioExecutor, TokioIo};
use tokio::{
    io::{AsyncReadExt as _, AsyncWriteExt as _},
    net::{TcpListener, TcpStream},
    sync::mpsc,
    time::timeout,
};
use tokio_util::{sync::CancellationToken, task::AbortOnDropHandle};
use tonic::service::Routes;

use super::serve;
use crate::api::connections::ListenerSettings;
use crate::monitoring::metrics::{Connections, Listener};

/// The preface and an empty SETTINGS frame.
const PREFACE: &[u8] = b"PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n\0\0\0\x04\0\0\0\0\0";
const PING: &[u8] = b"\0\0\x08\x06\0\0\0\0\0ping-you";
const TEST_TIMEOUT: Duration = Duration::from_secs(60);

/// Serves one connection at a time.
fn start(listener: TcpListener, metrics: &Connections, routes: Routes) -> AbortOnDropHandle<()> {
    let settings = ListenerSettings {
        listener: Listener::Grpc,
        tls: None,
        connections_max: 1,
        metrics: metrics.clone(),
    };
    let serving = serve(listener, routes, settings, None, CancellationToken::new());
    AbortOnDropHandle::new(tokio::spawn(serving))
}

async fn connect(node: SocketAddr, payload: &[u8]) -> TcpStream {
    let mut client = TcpStream::connect(node).await.unwrap();
    client.write_all(payload).await.unwrap();
    client
}

async fn is_served(mut client: TcpStream) -> bool {
    let mut head = [0; 9];
    timeout(TEST_TIMEOUT, client.read_exact(&mut head)).await.is_ok_and(|read| read.is_ok()) && head[3] == 4
}

#[tokio::test]
async fn agents_that_disconnect_while_queued_are_skipped() {
    let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let node = listener.local_addr().unwrap();
    drop(connect(node, PREFACE).await);
    // A client that disconnects without sending anything is not counted as `gave_up`.
    drop(connect(node, b"").await);
    let waiting = connect(node, PREFACE).await;
    let metrics = Connections::default();
    let _serving = start(listener, &metrics, Routes::default());
    assert!(is_served(waiting).await);
    assert_eq!(metrics.refused("gave_up"), 1);
}

#[tokio::test]
async fn stalled_client_releases_its_connection_slot() {
    let cases = [
        ("sends nothing", Vec::new()),
        ("sends half a preface", PREFACE[..12].to_vec()),
        ("does not answer", PREFACE.to_vec()),
        ("sends pings and reads nothing", [PREFACE, &PING.repeat(1_000_000)].concat()),
    ];
    let checks = cases.map(async |(what, payload)| {
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let node = listener.local_addr().unwrap();
        let _serving = start(listener, &Connections::default(), Routes::default());
        let mut client = TcpStream::connect(node).await.unwrap();
        let other = TcpStream::connect(node).await.unwrap();
        let saying = async {
            // This fails once the node closes the connection.
            drop(client.write_all(&payload).await);
            std::future::pending::<()>().await;
        };
        let next = async {
            let mut other = other;
            other.write_all(PREFACE).await.unwrap();
            is_served(other).await
        };
        tokio::select! {
            () = saying => {}
            is_served = next => assert!(is_served, "a client {what}, and no other client is served"),
        }
    });
    futures::future::join_all(checks).await;
}

/// Signals when it is dropped.
struct DropSignal(mpsc::Sender<()>);

impl Drop for DropSignal {
    fn drop(&mut self) {
        self.0.try_send(()).ok();
    }
}

/// Sends a gRPC-style request with additional headers.
async fn send_grpc(client: &mut http2::SendRequest<Body>, head: &[(&str, &str)]) -> Response<Incoming> {
    let mut request = Request::post("http://localhost/endless").header("content-type", "application/grpc");
    for (name, value) in head {
        request = request.header(*name, *value);
    }
    client.send_request(request.body(Body::empty()).unwrap()).await.unwrap()
}

#[tokio::test]
async fn unread_stream_is_closed_and_browsers_are_rejected() {
    let (sender, mut ended) = mpsc::channel(4);
    let endless = async move || {
        let ended = DropSignal(sender.clone());
        Body::from_stream(futures::stream::repeat_with(move || {
            let _ended = &ended;
            Ok::<_, Infallible>(vec![7; 1 << 10])
        }))
    };
    let routes = Routes::from(axum::Router::new().route("/endless", axum::routing::post(endless)));
    let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let node = listener.local_addr().unwrap();
    let _serving = start(listener, &Connections::default(), routes);
    let stream = TokioIo::new(TcpStream::connect(node).await.unwrap());
    let (mut client, connection) = http2::handshake(TokioExecutor::new(), stream).await.unwrap();
    // The connection task responds to keepalive pings.
    let _connection = AbortOnDropHandle::new(tokio::spawn(connection));

    let of_a_page = send_grpc(&mut client, &[("origin", "http://localhost")]).await;
    assert_eq!(of_a_page.headers()["grpc-status"], "7", "permission denied");
    assert!(ended.try_recv().is_err());

    let _unread = send_grpc(&mut client, &[]).await;
    let has_ended = timeout(TEST_TIMEOUT, ended.recv()).await;
    assert_eq!(has_ended, Ok(Some(())), "the stream stays open without a reader");
    // The connection stays usable.
    assert_eq!(send_grpc(&mut client, &[]).await.status(), 200);
}

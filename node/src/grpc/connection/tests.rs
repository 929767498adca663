//! Clients that leave early, or that stay and are of no use.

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
use crate::{
    connections::Door,
    metrics::{Connections, Listener},
};

/// The preface, and settings that change nothing.
const BEGIN: &[u8] = b"PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n\0\0\0\x04\0\0\0\0\0";
const PING: &[u8] = b"\0\0\x08\x06\0\0\0\0\0ping-you";
const PATIENCE: Duration = Duration::from_secs(60);

/// Serves one connection at a time.
fn start(listener: TcpListener, metrics: &Connections, routes: Routes) -> AbortOnDropHandle<()> {
    let door = Door { listener: Listener::Grpc, tls: None, connections_max: 1, metrics: metrics.clone() };
    let serving = serve(listener, routes, door, None, CancellationToken::new());
    AbortOnDropHandle::new(tokio::spawn(serving))
}

async fn connect(node: SocketAddr, says: &[u8]) -> TcpStream {
    let mut client = TcpStream::connect(node).await.unwrap();
    client.write_all(says).await.unwrap();
    client
}

async fn is_served(mut client: TcpStream) -> bool {
    let mut head = [0; 9];
    timeout(PATIENCE, client.read_exact(&mut head)).await.is_ok_and(|read| read.is_ok()) && head[3] == 4
}

#[tokio::test]
async fn nothing_is_done_for_agents_that_gave_up_before_their_turn() {
    let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let node = listener.local_addr().unwrap();
    drop(connect(node, BEGIN).await);
    // Who says nothing has asked for nothing.
    drop(connect(node, b"").await);
    let waiting = connect(node, BEGIN).await;
    let metrics = Connections::default();
    let _serving = start(listener, &metrics, Routes::default());
    assert!(is_served(waiting).await);
    assert_eq!(metrics.refused("gave_up"), 1);
}

#[tokio::test]
async fn a_client_that_is_of_no_use_gives_its_place_to_others() {
    let cases = [
        ("says nothing", Vec::new()),
        ("says half a preface", BEGIN[..12].to_vec()),
        ("does not answer", BEGIN.to_vec()),
        ("asks and reads nothing", [BEGIN, &PING.repeat(1_000_000)].concat()),
    ];
    let checks = cases.map(async |(what, says)| {
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let node = listener.local_addr().unwrap();
        let _serving = start(listener, &Connections::default(), Routes::default());
        let mut client = TcpStream::connect(node).await.unwrap();
        let other = TcpStream::connect(node).await.unwrap();
        let saying = async {
            // It fails when the node has had enough.
            drop(client.write_all(&says).await);
            std::future::pending::<()>().await;
        };
        let next = async {
            let mut other = other;
            other.write_all(BEGIN).await.unwrap();
            is_served(other).await
        };
        tokio::select! {
            () = saying => {}
            is_served = next => assert!(is_served, "a client {what}, and nobody else is served"),
        }
    });
    futures::future::join_all(checks).await;
}

/// Tells when it is dropped.
struct Ended(mpsc::Sender<()>);

impl Drop for Ended {
    fn drop(&mut self) {
        self.0.try_send(()).ok();
    }
}

/// Asks as a program that speaks gRPC does, with some lines more in the head.
async fn ask(client: &mut http2::SendRequest<Body>, head: &[(&str, &str)]) -> Response<Incoming> {
    let mut request = Request::post("http://localhost/endless").header("content-type", "application/grpc");
    for (name, value) in head {
        request = request.header(*name, *value);
    }
    client.send_request(request.body(Body::empty()).unwrap()).await.unwrap()
}

#[tokio::test]
async fn a_stream_whose_answers_nobody_reads_ends_and_web_pages_begin_none() {
    let (sender, mut ended) = mpsc::channel(4);
    let endless = async move || {
        let ended = Ended(sender.clone());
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
    // It says that it is there whenever it is asked.
    let _connection = AbortOnDropHandle::new(tokio::spawn(connection));

    let of_a_page = ask(&mut client, &[("origin", "http://localhost")]).await;
    assert_eq!(of_a_page.headers()["grpc-status"], "7", "permission denied");
    assert!(ended.try_recv().is_err());

    let _unread = ask(&mut client, &[]).await;
    let has_ended = timeout(PATIENCE, ended.recv()).await;
    assert_eq!(has_ended, Ok(Some(())), "the stream goes on although nobody reads it");
    // The connection goes on.
    assert_eq!(ask(&mut client, &[]).await.status(), 200);
}

//! HTTP clients that request large responses and never read them.

use std::{convert::Infallible, net::SocketAddr, time::Duration};

use axum::{
    Router,
    body::{Body, Bytes},
    routing::get,
};
use tokio::{
    io::{AsyncReadExt as _, AsyncWriteExt as _},
    net::{TcpListener, TcpStream},
    time::timeout,
};
use tokio_util::{sync::CancellationToken, task::AbortOnDropHandle};

use super::ListenerSettings;
use crate::api::http;
use crate::monitoring::metrics::{Connections, Listener};

const TEST_TIMEOUT: Duration = Duration::from_secs(60);

async fn send_get(node: SocketAddr, path: &str) -> TcpStream {
    let mut client = TcpStream::connect(node).await.unwrap();
    client.write_all(format!("GET {path} HTTP/1.1\r\nhost: localhost\r\n\r\n").as_bytes()).await.unwrap();
    client
}

#[tokio::test]
async fn stalled_client_releases_its_connection_slot() {
    let endless = || async {
        let part = Ok::<_, Infallible>(Bytes::from(vec![7; 64 << 10]));
        Body::from_stream(futures::stream::repeat_with(move || part.clone()))
    };
    let router = Router::new()
        .route("/large", get(|| async { vec![7; 64 << 20] }))
        .route("/endless", get(endless))
        .route("/small", get(|| async { "small" }));
    let checks = ["/large", "/endless"].map(async |path| {
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let node = listener.local_addr().unwrap();
        let metrics = Connections::default();
        let settings = ListenerSettings { listener: Listener::Http, tls: None, connections_max: 1, metrics };
        let serving = http::serve(listener, router.clone(), settings, CancellationToken::new());
        let _serving = AbortOnDropHandle::new(tokio::spawn(serving));
        let _unread = send_get(node, path).await;
        let mut other = send_get(node, "/small").await;
        let mut response = [0; 15];
        let read = timeout(TEST_TIMEOUT, other.read_exact(&mut response)).await;
        assert!(read.is_ok(), "no other client is served while a client does not read {path}");
        assert_eq!(&response, b"HTTP/1.1 200 OK");
    });
    futures::future::join_all(checks).await;
}

//! Opens connections to other nodes, on which both sides prove that they know the cluster secret.

use std::{
    io,
    net::SocketAddr,
    task::{Context, Poll},
};

use futures::future::BoxFuture;
use hyper::Uri;
use hyper_util::rt::TokioIo;
use metaflow_tls::{ClientStream, SharedKeyStream};
use tokio::net::TcpStream;
use tokio_util::either::Either;

use crate::auth::cluster_secret::Secret;

type Stream = TokioIo<SharedKeyStream<Either<TcpStream, ClientStream>>>;

/// A connector for tonic.
#[derive(Clone)]
pub(super) struct Connector {
    pub(super) address: SocketAddr,
    pub(super) secret: Secret,
    /// Set if the gRPC port of nodes requires TLS.
    pub(super) tls: Option<metaflow_tls::Client>,
}

impl Connector {
    async fn connect(self) -> io::Result<Stream> {
        let Self { address, secret, tls } = self;
        let stream = if let Some(tls) = tls {
            let stream = tls.connect(&address.ip().to_string(), address.port()).await;
            Either::Right(stream.map_err(io::Error::other)?)
        } else {
            let stream = TcpStream::connect(address).await?;
            stream.set_nodelay(true)?;
            Either::Left(stream)
        };
        secret.connect(stream).await.map(TokioIo::new)
    }
}

impl tower_service::Service<Uri> for Connector {
    type Response = Stream;
    type Error = io::Error;
    type Future = BoxFuture<'static, io::Result<Stream>>;

    fn poll_ready(&mut self, _: &mut Context<'_>) -> Poll<io::Result<()>> {
        Poll::Ready(Ok(()))
    }

    fn call(&mut self, _: Uri) -> Self::Future {
        Box::pin(self.clone().connect())
    }
}

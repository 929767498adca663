//! Gives an engine access to its backup location.
//!
//! The engine has no network, and its users can read its configuration. So for S3 it gets a proxy on
//! loopback, which has the credentials, signs each request, and adds TLS.

use std::{convert::Infallible, net::Ipv4Addr, sync::Arc, time::Duration};

use anyhow::{Context as _, ensure};
use axum::body::Body;
use hyper::{
    Request, Response, StatusCode, body::Incoming, header, server::conn::http1, service::service_fn,
};
use hyper_util::rt::TokioIo;
use metaflow_aws::Session;
use metaflow_engine::supervisor::Backups;
use reqwest::Url;
use subtle::ConstantTimeEq as _;
use tokio::net::TcpListener;
use tokio_util::sync::CancellationToken;

use crate::api::connections::{self, ListenerSettings, Rank, Slot};
use crate::auth::tokens;
use crate::config::BackupTarget;
use crate::monitoring::metrics::{Connections, Listener};

/// ClickHouse has 16 threads for backups, each of which uploads several parts at a time.
const CONNECTIONS_MAX: usize = 512;
/// For one part of a file, which has some tens of megabytes.
const REQUEST_TIMEOUT: Duration = Duration::from_secs(600);
/// These headers, and those that start with `x-amz-`, are passed on.
const FORWARDED: [&str; 6] =
    ["content-length", "content-md5", "content-type", "if-match", "if-none-match", "range"];

struct Proxy {
    session: Session,
    /// What the engine's requests have as their access key ID.
    key: String,
    /// `/BUCKET/`. The credentials may be good for others, too.
    root: String,
}

/// Returns the engine's setting. A proxy runs until the process exits.
pub(super) async fn open(target: &BackupTarget, insecure: bool) -> anyhow::Result<Backups> {
    let path = match target {
        BackupTarget::Directory(path) => {
            // The store must start even if the directory's mount has failed.
            if let Err(error) = rustix::fs::access(path, rustix::fs::Access::WRITE_OK) {
                let directory = path.display().to_string();
                tracing::error!(directory, %error, "backups fail until a restart with a writable directory");
            }
            return Ok(Backups::Directory(path.clone()));
        }
        BackupTarget::Bucket(path) => path.clone(),
    };
    let session = Session::new(&std::env::var("AWS_REGION").unwrap_or_else(|_| "us-east-1".to_owned()))?;
    let endpoint: Url =
        session.endpoint("s3").parse().context("AWS_ENDPOINT_URL or AWS_REGION is invalid")?;
    ensure!(
        insecure || endpoint.scheme() == "https" || endpoint.host_str().is_some_and(metaflow_tls::is_local),
        "backups would be sent to another machine unencrypted: use https:// in AWS_ENDPOINT_URL"
    );
    let listener =
        TcpListener::bind((Ipv4Addr::LOCALHOST, 0)).await.context("failed to open a port for backups")?;
    let (port, key) = (listener.local_addr()?.port(), tokens::generate()?);
    let root = format!("/{}/", path.split('/').next().unwrap_or_default());
    tokio::spawn(Arc::new(Proxy { session, key: key.clone(), root }).serve(listener));
    Ok(Backups::Bucket { port, path, key })
}

impl Proxy {
    async fn serve(self: Arc<Self>, listener: TcpListener) {
        let (connections_max, metrics) = (CONNECTIONS_MAX, Connections::default());
        let settings = ListenerSettings { listener: Listener::Http, tls: None, connections_max, metrics };
        connections::serve(listener, settings, CancellationToken::new(), move |stream, slot: Slot| {
            let proxy = Arc::clone(&self);
            let service = service_fn(move |request| Arc::clone(&proxy).respond(request, slot.clone()));
            async move {
                if let Err(error) =
                    http1::Builder::new().serve_connection(TokioIo::new(stream), service).await
                {
                    tracing::debug!(%error, "a connection for backups failed");
                }
            }
        })
        .await;
    }

    async fn respond(
        self: Arc<Self>,
        request: Request<Incoming>,
        slot: Slot,
    ) -> Result<Response<Body>, Infallible> {
        let authorization = request.headers().get(header::AUTHORIZATION).and_then(|it| it.to_str().ok());
        let key = authorization.and_then(|it| it.split_once("Credential=")?.1.split('/').next());
        let status = if bool::from(key.unwrap_or_default().as_bytes().ct_eq(self.key.as_bytes())) {
            slot.set(Rank::Peer);
            match self.forward(request).await {
                Ok(response) => return Ok(response),
                // ClickHouse retries, and reports only the status.
                Err(error) => tracing::warn!(error = format!("{error:#}"), "a request to S3 failed"),
            }
            StatusCode::BAD_GATEWAY
        } else {
            StatusCode::FORBIDDEN
        };
        Ok(axum::response::IntoResponse::into_response(status))
    }

    async fn forward(&self, request: Request<Incoming>) -> anyhow::Result<Response<Body>> {
        let (received, body) = request.into_parts();
        let target = received.uri.path_and_query().context("the request has no path")?;
        let url: Url = format!("{}{target}", self.session.endpoint("s3")).parse()?;
        // Parsing has resolved any `..`.
        let is_allowed =
            url.path().ends_with(target.path()) && format!("{}/", target.path()).starts_with(&self.root);
        ensure!(is_allowed, "{} is outside the bucket", target.path());
        let mut head = Request::builder().method(received.method).uri(url.as_str());
        for (name, value) in &received.headers {
            let is_signature = ["x-amz-date", "x-amz-security-token"].contains(&name.as_str());
            if FORWARDED.contains(&name.as_str()) || name.as_str().starts_with("x-amz-") && !is_signature {
                head = head.header(name, value);
            }
        }
        let request =
            self.session.sign("s3", head.body(())?.into_parts().0, reqwest::Body::wrap(body)).await?;
        let response =
            request.timeout(REQUEST_TIMEOUT).send().await.map_err(metaflow_tls::http::Error::from)?;
        Ok(Response::from(response).map(Body::new))
    }
}

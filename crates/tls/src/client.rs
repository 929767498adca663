//! TLS client: connects to servers and verifies their certificates.
//!
//! Reuse one client for the lifetime of the process, because it caches session tickets.

use std::{
    future::Future,
    io,
    path::PathBuf,
    pin::Pin,
    sync::{Arc, OnceLock},
    task::{Context, Poll},
    time::Duration,
};

use http::Uri;
use hyper_util::{client::legacy::connect::HttpConnector, rt::TokioIo};
use rustls::{ClientConfig, pki_types::ServerName};
use tokio::net::TcpStream;
use tokio_rustls::TlsConnector;

use crate::{Error, Identity, Reloading, Stream, pem, provider, validity};

/// A connection to a server.
pub type ClientStream = tokio_rustls::client::TlsStream<TcpStream>;

/// The files that a client needs.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct ClientFiles {
    /// CA certificates used to verify servers.
    pub ca: PathBuf,
    /// The client certificate, for servers that require one.
    pub identity: Option<Identity>,
}

/// Establishes TLS connections. Clones share the configuration and session tickets.
#[derive(Debug, Clone)]
pub struct Client {
    loaded: Arc<Reloading<LoadedConfig>>,
}

#[derive(Debug)]
struct LoadedConfig {
    config: Arc<ClientConfig>,
    ca: PathBuf,
    /// When the last CA certificate expires, in Unix seconds.
    ca_expiry: u64,
    /// Replaced together with the configuration, so that new connections use reloaded certificates.
    http: OnceLock<reqwest::Client>,
}

impl LoadedConfig {
    fn http_builder(&self) -> reqwest::ClientBuilder {
        crate::http::direct(crate::http::with_config(ClientConfig::clone(&self.config)))
    }
}

impl Client {
    /// Loads the files. `protocol` is the ALPN protocol, e.g. [`HTTP_2`](crate::HTTP_2).
    pub fn load(files: ClientFiles, protocol: &'static [u8]) -> Result<Self, Error> {
        let ClientFiles { ca, identity } = files.clone();
        let mut paths = vec![ca];
        paths.extend(identity.into_iter().flat_map(|Identity { certificate, key }| [certificate, key]));
        let loaded = Reloading::load(paths, move |contents| build(&files, protocol, contents))?;
        Ok(Self { loaded: Arc::new(loaded) })
    }

    /// Reloads changed files immediately instead of within a few seconds.
    pub fn reload(&self) {
        self.loaded.reload();
    }

    /// Connects to a server, whose certificate must be valid for `host` (a DNS name or IP address).
    pub async fn connect(&self, host: &str, port: u16) -> Result<ClientStream, Error> {
        let host = without_brackets(host);
        let (name, tls) = self.prepare(host)?;
        let stream = TcpStream::connect((host, port)).await.map_err(Error::Connect)?;
        // Send small messages immediately, since the peer is waiting for them.
        stream.set_nodelay(true).map_err(Error::Connect)?;
        tls.connect(name, stream).await.map_err(Error::Handshake)
    }

    fn prepare(&self, host: &str) -> Result<(ServerName<'static>, TlsConnector), Error> {
        let name = ServerName::try_from(host.to_owned()).map_err(|_| Error::Name(host.to_owned()))?;
        Ok((name, TlsConnector::from(Arc::clone(&self.current()?.config))))
    }

    /// An HTTP client with the current certificates that uses no proxy and follows no redirects. Call this
    /// for each request: connections are pooled until the certificates change.
    pub fn http(&self) -> Result<reqwest::Client, crate::http::Error> {
        let loaded = self.current()?;
        if let Some(client) = loaded.http.get() {
            return Ok(client.clone());
        }
        let client = loaded.http_builder().build()?;
        Ok(loaded.http.get_or_init(|| client).clone())
    }

    /// Like [`Client::http`], for a client with its own settings and connections.
    pub fn http_builder(&self) -> Result<reqwest::ClientBuilder, Error> {
        Ok(self.current()?.http_builder())
    }

    fn current(&self) -> Result<Arc<LoadedConfig>, Error> {
        let loaded = self.loaded.get();
        if loaded.ca_expiry < validity::now() {
            return Err(Error::CaExpired { path: loaded.ca.clone() });
        }
        Ok(loaded)
    }

    /// A connector for tonic's `connect_with_connector` and for hyper's client. Addresses are
    /// `https://host:port`.
    pub fn connector(&self) -> Connector {
        let mut tcp = HttpConnector::new();
        tcp.enforce_http(false);
        tcp.set_nodelay(true);
        Connector { client: self.clone(), tcp, timeout: Duration::MAX }
    }
}

/// A connector for tonic and hyper. Tonic's own connector would lose the session tickets with each new
/// endpoint.
#[derive(Debug, Clone)]
pub struct Connector {
    client: Client,
    tcp: HttpConnector,
    timeout: Duration,
}

impl Connector {
    /// Has TCP probe a silent connection at this interval, for protocols that have no pings of their own.
    #[must_use]
    pub fn with_keepalive(mut self, interval: Duration) -> Self {
        self.tcp.set_keepalive(Some(interval));
        self.tcp.set_keepalive_interval(Some(interval));
        self
    }

    /// Limits the time to connect, which a name's addresses share, and then that for the handshake. One limit
    /// around the connector would let a dead address or name server use it all up, every time.
    #[must_use]
    pub fn with_timeout(mut self, timeout: Duration) -> Self {
        self.tcp.set_connect_timeout(Some(timeout));
        Self { timeout, ..self }
    }
}

impl tower_service::Service<Uri> for Connector {
    type Response = TokioIo<Stream>;
    type Error = Error;
    type Future = Pin<Box<dyn Future<Output = Result<Self::Response, Error>> + Send>>;

    fn poll_ready(&mut self, _: &mut Context<'_>) -> Poll<Result<(), Error>> {
        Poll::Ready(Ok(()))
    }

    fn call(&mut self, uri: Uri) -> Self::Future {
        let Self { client, mut tcp, timeout } = self.clone();
        Box::pin(async move {
            let Some(host) = uri.host() else { return Err(Error::Name(uri.to_string())) };
            let (name, tls) = client.prepare(without_brackets(host))?;
            let stream = tcp.call(uri).await.map_err(|error| Error::Connect(io::Error::other(error)))?;
            let handshake = tokio::time::timeout(timeout, tls.connect(name, stream.into_inner())).await;
            let stream = handshake.unwrap_or_else(|elapsed| Err(elapsed.into())).map_err(Error::Handshake)?;
            Ok(TokioIo::new(Stream(stream)))
        })
    }
}

/// URLs have IPv6 addresses in brackets.
fn without_brackets(host: &str) -> &str {
    host.trim_start_matches('[').trim_end_matches(']')
}

fn build(files: &ClientFiles, protocol: &'static [u8], contents: &[Vec<u8>]) -> Result<LoadedConfig, Error> {
    let ClientFiles { ca, identity } = files;
    let [authority_content, own @ ..] = contents else {
        return Err(Error::NoCertificate { path: ca.clone() });
    };
    let (store, ca_expiry) = pem::ca_certificates(ca, authority_content)?;
    let builder = ClientConfig::builder_with_provider(provider())
        .with_protocol_versions(&[&rustls::version::TLS13])
        .map_err(|error| Error::Authority { path: ca.clone(), reason: error.to_string() })?
        .with_root_certificates(store);
    let mut config = match (identity, own) {
        (Some(Identity { certificate, key }), [certificate_content, key_content]) => builder
            .with_client_auth_cert(
                pem::certificates(certificate, certificate_content)?,
                pem::key(key, key_content)?,
            )
            .map_err(|source| Error::Identity { path: certificate.clone(), key: key.clone(), source })?,
        _ => builder.with_no_client_auth(),
    };
    config.alpn_protocols = vec![protocol.to_vec()];
    Ok(LoadedConfig { config: Arc::new(config), ca: ca.clone(), ca_expiry, http: OnceLock::new() })
}

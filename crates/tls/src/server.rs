//! TLS server: accepts connections and, if configured, verifies client certificates.
//!
//! Handshakes have a timeout. Changing the files invalidates existing session tickets, so a client whose CA
//! was removed cannot resume its session and must present a valid certificate.

use std::{path::PathBuf, sync::Arc, time::Duration};

use rustls::{
    ServerConfig,
    client::verify_server_name,
    pki_types::{CertificateDer, ServerName},
    server::{ParsedCertificate, WebPkiClientVerifier},
};
use tokio::{
    io::{AsyncReadExt as _, AsyncWriteExt as _},
    net::TcpStream,
};
use tokio_rustls::TlsAcceptor;

use crate::{AcceptError, Error, Identity, Reloading, pem, provider, validity};

/// Allows for several round trips on a poor network.
const HANDSHAKE_TIMEOUT: Duration = Duration::from_secs(10);
/// How much data to drain from a rejected client, and for how long.
const DRAIN_BYTES_MAX: u64 = 64 << 10;
const DRAIN_TIMEOUT: Duration = Duration::from_secs(1);
/// The first byte of every TLS connection: the record type of the ClientHello.
const HANDSHAKE_RECORD: u8 = 0x16;

/// An accepted connection.
pub type ServerStream = tokio_rustls::server::TlsStream<TcpStream>;

/// The files that a server needs.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct ServerFiles {
    pub identity: Identity,
    /// CA certificates used to verify clients. If unset, clients need no certificate.
    pub client_ca: Option<PathBuf>,
}

/// Performs the TLS handshake on accepted connections. Clones share the configuration.
#[derive(Debug, Clone)]
pub struct Server {
    loaded: Arc<Reloading<LoadedConfig>>,
    pub(crate) handshake_timeout: Duration,
}

#[derive(Debug)]
struct LoadedConfig {
    config: Arc<ServerConfig>,
    certificate: Option<CertificateDer<'static>>,
    /// Expiry time in Unix seconds.
    certificate_expiry: u64,
    client_ca_expiry: u64,
}

impl Server {
    /// Loads the files. `protocol` is the ALPN protocol, e.g. [`HTTP_2`](crate::HTTP_2).
    pub fn load(files: ServerFiles, protocol: &'static [u8]) -> Result<Self, Error> {
        let ServerFiles { identity, client_ca } = files.clone();
        let mut paths = vec![identity.certificate, identity.key];
        paths.extend(client_ca);
        let loaded = Reloading::load(paths, move |contents| build(&files, protocol, contents))?;
        Ok(Self { loaded: Arc::new(loaded), handshake_timeout: HANDSHAKE_TIMEOUT })
    }

    /// Reloads changed files immediately instead of within a few seconds.
    pub fn reload(&self) {
        self.loaded.reload();
    }

    /// When the server certificate expires, in Unix seconds.
    pub fn certificate_expiry(&self) -> u64 {
        self.loaded.get().certificate_expiry
    }

    /// Whether the server certificate is valid for this name.
    pub fn is_valid_for(&self, name: &str) -> bool {
        let loaded = self.loaded.get();
        let certificate = loaded.certificate.as_ref().map(ParsedCertificate::try_from);
        match (certificate, ServerName::try_from(name)) {
            (Some(Ok(certificate)), Ok(name)) => verify_server_name(&certificate, &name).is_ok(),
            _ => false,
        }
    }

    /// When the last client CA certificate expires, in Unix seconds. `None` if clients need no certificate.
    pub fn client_ca_expiry(&self) -> Option<u64> {
        Some(self.loaded.get().client_ca_expiry).filter(|end| *end != u64::MAX)
    }

    /// Performs the server side of the handshake.
    pub async fn accept(&self, stream: TcpStream) -> Result<ServerStream, AcceptError> {
        match tokio::time::timeout(self.handshake_timeout, self.handshake(stream)).await {
            Ok(Ok(stream)) => Ok(stream),
            Ok(Err((error, stream))) => {
                if let Some(stream) = stream {
                    close_gracefully(stream).await;
                }
                Err(error)
            }
            Err(_) => Err(AcceptError::TimedOut),
        }
    }

    /// On failure, also returns the connection if the client has yet to read the reason.
    async fn handshake(&self, stream: TcpStream) -> Result<ServerStream, (AcceptError, Option<TcpStream>)> {
        let mut first = [0];
        match stream.peek(&mut first).await {
            Err(error) => return Err((AcceptError::Handshake(error), None)),
            Ok(0) => return Err((AcceptError::Silent, None)),
            Ok(_) if first[0] != HANDSHAKE_RECORD => return Err((AcceptError::PlainText(stream), None)),
            Ok(_) => {}
        }
        let loaded = self.loaded.get();
        if loaded.client_ca_expiry < validity::now() {
            return Err((AcceptError::CaExpired, None));
        }
        TlsAcceptor::from(Arc::clone(&loaded.config))
            .accept(stream)
            .into_fallible()
            .await
            .map_err(|(error, stream)| (AcceptError::Handshake(error), Some(stream)))
    }
}

/// Closes a connection gracefully, so that the client can read the last message. Closing with unread data
/// would make the kernel send a reset, which is all the client would see.
pub async fn close_gracefully(mut stream: TcpStream) {
    let ending = async {
        stream.shutdown().await?;
        tokio::io::copy(&mut (&mut stream).take(DRAIN_BYTES_MAX), &mut tokio::io::sink()).await
    };
    // It is harmless if a disconnected or slow client misses the message.
    if let Ok(Err(error)) = tokio::time::timeout(DRAIN_TIMEOUT, ending).await {
        tracing::debug!(%error, "rejected client already disconnected");
    }
}

fn build(files: &ServerFiles, protocol: &'static [u8], contents: &[Vec<u8>]) -> Result<LoadedConfig, Error> {
    let ServerFiles { identity, client_ca } = files;
    let [certificate, key, ca @ ..] = contents else {
        return Err(Error::NoCertificate { path: identity.certificate.clone() });
    };
    let failed =
        |source| Error::Identity { path: identity.certificate.clone(), key: identity.key.clone(), source };
    let builder = ServerConfig::builder_with_provider(provider())
        .with_protocol_versions(&[&rustls::version::TLS13])
        .map_err(failed)?;
    let mut client_ca_expiry = u64::MAX;
    let builder = match (client_ca, ca) {
        (Some(path), [content]) => {
            let (store, end) = pem::ca_certificates(path, content)?;
            client_ca_expiry = end;
            let verifier =
                WebPkiClientVerifier::builder_with_provider(Arc::new(store), provider())
                    .build()
                    .map_err(|error| Error::Authority { path: path.clone(), reason: error.to_string() })?;
            builder.with_client_cert_verifier(verifier)
        }
        _ => builder.with_no_client_auth(),
    };
    let certificates = pem::certificates(&identity.certificate, certificate)?;
    let certificate = certificates.first().cloned();
    let certificate_expiry =
        certificates.first().and_then(|first| validity::expiry(first)).unwrap_or(u64::MAX);
    let mut config = builder.with_single_cert(certificates, pem::key(&identity.key, key)?).map_err(failed)?;
    config.alpn_protocols = vec![protocol.to_vec()];
    config.ticketer = rustls::crypto::ring::Ticketer::new().map_err(failed)?;
    Ok(LoadedConfig { config: Arc::new(config), certificate, certificate_expiry, client_ca_expiry })
}

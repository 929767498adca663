//! HTTP clients, built on `reqwest`.
//!
//! Every client starts from [`builder`] or from [`Client`](crate::Client). The constructors of `reqwest`
//! would panic, because no process-wide crypto provider is installed.

use std::{path::Path, sync::Arc};

use reqwest::{ClientBuilder, Response, redirect::Policy};
use rustls::{ClientConfig, ConfigBuilder, RootCertStore, WantsVerifier};

use crate::{pem, provider, unverified::AnyServer};

/// Why a request failed. Never contains the URL, which may hold credentials.
#[derive(Debug, thiserror::Error)]
pub enum Error {
    #[error(transparent)]
    Tls(#[from] crate::Error),
    #[error("connection timed out")]
    ConnectTimeout,
    #[error("request timed out")]
    Timeout,
    #[error("response is larger than {0} bytes")]
    TooLarge(usize),
    /// The root cause, such as `Connection refused`. The errors that wrap it add nothing useful.
    #[error("{0}")]
    Transport(String),
}

impl From<reqwest::Error> for Error {
    fn from(error: reqwest::Error) -> Self {
        if error.is_timeout() {
            return if error.is_connect() { Self::ConnectTimeout } else { Self::Timeout };
        }
        let error = error.without_url();
        let mut cause: &dyn std::error::Error = &error;
        while let Some(source) = cause.source() {
            cause = source;
        }
        Self::Transport(cause.to_string())
    }
}

/// A plaintext client with the defaults of `reqwest`. It trusts no certificate.
pub fn builder() -> ClientBuilder {
    with_config(config().with_root_certificates(RootCertStore::empty()).with_no_client_auth())
}

/// A client that trusts the CA certificates in this PEM text.
pub fn trusting(ca: &str) -> Result<ClientBuilder, crate::Error> {
    let (store, _) = pem::ca_certificates(Path::new("the cluster's CA"), ca.as_bytes())?;
    Ok(with_config(config().with_root_certificates(store).with_no_client_auth()))
}

/// A client that trusts any server. It must not send secrets, and its responses prove nothing.
pub fn unverified() -> ClientBuilder {
    let config = config().dangerous().with_custom_certificate_verifier(Arc::new(AnyServer));
    with_config(config.with_no_client_auth())
}

fn config() -> ConfigBuilder<ClientConfig, WantsVerifier> {
    ClientConfig::builder_with_provider(provider())
        .with_safe_default_protocol_versions()
        .expect("ring supports the default TLS versions")
}

/// Restricts a client to the server in the URL: no proxy from the environment and no redirects.
pub fn direct(builder: ClientBuilder) -> ClientBuilder {
    builder.no_proxy().redirect(Policy::none())
}

#[expect(clippy::disallowed_methods, reason = "the one place that creates a client")]
pub(crate) fn with_config(config: ClientConfig) -> ClientBuilder {
    reqwest::Client::builder().tls_backend_preconfigured(config)
}

/// Reads a response body of at most `bytes_max` bytes.
pub async fn read_body(response: &mut Response, bytes_max: usize) -> Result<Vec<u8>, Error> {
    let mut body = Vec::new();
    while let Some(chunk) = response.chunk().await? {
        if body.len() + chunk.len() > bytes_max {
            return Err(Error::TooLarge(bytes_max));
        }
        body.extend_from_slice(&chunk);
    }
    Ok(body)
}

//! Opens a connection to a node, over TLS or, where allowed, in plaintext.

#[cfg(test)]
mod tests;

use anyhow::{Context as _, anyhow, ensure};
use metaflow_tls::{Client, ClientFiles, HTTP_2, Identity};
use tonic::{
    Request,
    metadata::{Ascii, MetadataValue},
    transport::{Channel, Endpoint},
};

use super::Config;
use crate::config::{Tls, is_local};

/// Loads the TLS client for connections to nodes. Returns `None` if TLS is disabled.
pub(crate) fn tls_client(tls: &Tls) -> Result<Option<Client>, metaflow_tls::Error> {
    let Tls { ca, certificate, key } = tls.clone();
    let identity = certificate.zip(key).map(|(certificate, key)| Identity { certificate, key });
    ca.map(|ca| Client::load(ClientFiles { ca, identity }, HTTP_2)).transpose()
}

/// Connects to `host:port`, which comes from the configuration or from a node.
pub(super) async fn connect(config: &Config, server: &str) -> anyhow::Result<Channel> {
    ensure!(
        config.tls.is_some() || config.insecure || is_local(server),
        "TLS is required for non-loopback server {server}: set tls.ca, or set insecure = true to send \
         this host's data in plaintext"
    );
    let scheme = if config.tls.is_some() { "https" } else { "http" };
    let endpoint = Endpoint::from_shared(format!("{scheme}://{server}"))
        .with_context(|| format!("invalid server {server}: expected host:port"))?
        .tcp_nodelay(true)
        .http2_keep_alive_interval(config.idle_timeout * 5)
        .keep_alive_timeout(config.idle_timeout * 5);
    let channel = match &config.tls {
        Some(tls) => {
            endpoint.connect_with_connector(tls.connector().with_timeout(config.connect_timeout)).await
        }
        None => endpoint.connect_timeout(config.connect_timeout).connect().await,
    };
    channel.with_context(|| format!("failed to connect to {server}"))
}

/// Returns the `authorization` header value, or `None` if no token file is set. The file is read for each
/// connection, so rotating the token needs no restart.
pub(super) async fn authorization(config: &Config) -> anyhow::Result<Option<MetadataValue<Ascii>>> {
    let Some(file) = &config.token_file else { return Ok(None) };
    let token = tokio::fs::read_to_string(file).await;
    let token = token.with_context(|| format!("failed to read token_file {}", file.display()))?;
    let value = format!("Bearer {}", token.trim()).parse::<MetadataValue<Ascii>>();
    let mut value =
        value.map_err(|_| anyhow!("token_file {} does not contain a valid token", file.display()))?;
    value.set_sensitive(true);
    Ok(Some(value))
}

/// Builds a request with the `authorization` header, if any.
pub(super) fn authorized_request<T>(message: T, authorization: Option<&MetadataValue<Ascii>>) -> Request<T> {
    let mut request = Request::new(message);
    if let Some(authorization) = authorization {
        request.metadata_mut().insert("authorization", authorization.clone());
    }
    request
}

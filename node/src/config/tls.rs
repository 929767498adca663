//! TLS for the node's sockets. It is required for non-loopback connections unless the operator explicitly
//! opts out.

use std::{net::SocketAddr, path::PathBuf};

use anyhow::{Context as _, ensure};
use metaflow_tls::{Client, ClientFiles, HTTP_1, HTTP_2, Identity, Server, ServerFiles};
use serde::Deserialize;

use super::{Config, Store};

/// Paths to PEM files, which may be replaced while the node is running. If a certificate is set, gRPC and
/// HTTP use TLS on all addresses.
#[derive(Debug, Clone, Default, PartialEq, Eq, Deserialize)]
#[serde(deny_unknown_fields, default)]
pub struct Tls {
    /// The node's certificate, covering all its names and addresses. It also serves as the client certificate
    /// for connections to other nodes.
    pub certificate: Option<PathBuf>,
    /// Private key of the certificate.
    pub key: Option<PathBuf>,
    /// CA certificates used to verify agents and other nodes.
    pub client_ca: Option<PathBuf>,
}

impl Tls {
    fn identity(&self) -> Option<Identity> {
        let (certificate, key) = self.certificate.clone().zip(self.key.clone())?;
        Some(Identity { certificate, key })
    }

    /// The TLS server for gRPC, or `None` if TLS is disabled.
    pub(crate) fn grpc(&self) -> anyhow::Result<Option<Server>> {
        self.server(self.client_ca.clone(), HTTP_2)
    }

    /// The TLS server for HTTP. Clients authenticate with tokens, so they need no certificate.
    pub(crate) fn http(&self) -> anyhow::Result<Option<Server>> {
        self.server(None, HTTP_1)
    }

    fn server(&self, client_ca: Option<PathBuf>, protocol: &'static [u8]) -> anyhow::Result<Option<Server>> {
        let Some(identity) = self.identity() else { return Ok(None) };
        let server = Server::load(ServerFiles { identity, client_ca }, protocol);
        server.context("invalid [tls] configuration").map(Some)
    }

    /// The TLS client for connections to other nodes, or `None` if TLS is disabled. Create it once per
    /// process, because it caches session tickets.
    pub(crate) fn peers(&self) -> anyhow::Result<Option<Client>> {
        let (Some(identity), Some(ca)) = (self.identity(), self.client_ca.clone()) else {
            return Ok(None);
        };
        let client = Client::load(ClientFiles { ca, identity: Some(identity) }, HTTP_2);
        client.context("invalid [tls] configuration").map(Some)
    }
}

/// The TLS client for ClickHouse servers, or `None` if TLS is disabled.
pub(crate) fn store(store: &Store) -> anyhow::Result<Option<Client>> {
    let Store::Server { ca: Some(ca), .. } = store else { return Ok(None) };
    let client = Client::load(ClientFiles { ca: ca.clone(), identity: None }, HTTP_1);
    client.context("invalid store.ca").map(Some)
}

/// Rejects listeners that would let outsiders read traffic or run queries.
pub(super) fn check(config: &Config) -> anyhow::Result<()> {
    let Tls { certificate, key, client_ca } = &config.tls;
    ensure!(certificate.is_some() == key.is_some(), "tls.certificate and tls.key must be set together");
    ensure!(
        client_ca.is_none() || certificate.is_some(),
        "tls.client_ca requires tls.certificate and tls.key"
    );
    ensure!(
        !config.cluster.is_multi_node() || config.cluster.secret_file.is_some(),
        "cluster.seeds requires cluster.secret_file: set it to a file with the same secret on all nodes \
         (`openssl rand -hex 32` makes one)"
    );
    ensure!(
        !config.cluster.is_multi_node() || certificate.is_none() || client_ca.is_some(),
        "cluster.seeds with tls.certificate requires tls.client_ca, with which nodes verify each other: set \
         it to the CA's certificate. Agents then need client certificates"
    );
    if config.insecure {
        return Ok(());
    }
    for (setting, address) in [("grpc.listen", config.grpc.listen), ("http.listen", config.http.listen)] {
        ensure!(
            is_local(address) || certificate.is_some(),
            "{setting} = {address} is reachable from other machines without TLS: set tls.certificate and \
             tls.key (`metaflow ctl cert bootstrap` creates them), listen on 127.0.0.1, or set insecure = \
             true"
        );
    }
    ensure!(
        is_local(config.http.listen) || config.http.tokens_file.is_some(),
        "http.listen = {} is reachable from other machines without authentication: set http.tokens_file \
         (`metaflow ctl token create --file` creates one), listen on 127.0.0.1, or set insecure = true",
        config.http.listen
    );
    Ok(())
}

pub(crate) fn is_local(address: SocketAddr) -> bool {
    address.ip().to_canonical().is_loopback()
}

//! Loads what protects the node's sockets: certificates, tokens and the cluster's secret. This happens before
//! anything else starts, so that an unusable file ends the start.

use std::net::SocketAddr;

use anyhow::Context as _;
use metaflow_tls::Server;

use crate::{
    clock,
    config::{self, Config},
    grpc,
    tokens::{SharedTokens, Tokens},
};

/// Leaves enough time to replace a certificate.
const CERTIFICATE_DAYS_MIN: u64 = 30;

/// The protection of the sockets. Each part may be missing if the configuration allows it.
pub(super) struct Credentials {
    pub(super) http: Option<Server>,
    pub(super) grpc: Option<Server>,
    pub(super) tokens: Option<SharedTokens>,
    pub(super) secret: Option<grpc::Secret>,
}

impl Credentials {
    /// Reads the files, and logs which sockets are open to others.
    pub(super) fn load(config: &Config) -> anyhow::Result<Self> {
        let (http, grpc) = (config.tls.http()?, config.tls.grpc()?);
        let tokens = config.http.tokens_file.clone().map(Tokens::load).transpose();
        let tokens = tokens.context("in http.tokens_file of the configuration")?.map(SharedTokens::watch);
        let secret = config.cluster.secret_file.clone().map(grpc::Secret::load).transpose();
        let secret = secret.context("in cluster.secret_file of the configuration")?;
        check_files_of_peers(config)?;
        warn_of_open_sockets(config);
        warn_of_end(grpc.as_ref());
        Ok(Self { http, grpc, tokens, secret })
    }
}

/// The tokens that agents must show. Agents that show a certificate need none.
pub(super) fn tokens_of_agents(config: &Config, tokens: Option<SharedTokens>) -> Option<SharedTokens> {
    tokens.filter(|_| config.tls.client_authority.is_none())
}

/// What calls between nodes are made with: what cannot be used is said now and not at the first call.
fn check_files_of_peers(config: &Config) -> anyhow::Result<()> {
    config.tls.peers()?;
    config::store_tls(&config.store)?;
    Ok(())
}

/// Warns if the certificate expires soon, because then all agents would lose the node at once.
fn warn_of_end(tls: Option<&Server>) {
    let Some(end) = tls.map(Server::certificate_end) else { return };
    let days = end.saturating_sub(clock::seconds().into()) / (24 * 3600);
    if days < CERTIFICATE_DAYS_MIN {
        tracing::warn!(
            days,
            "tls.certificate expires soon: replace the file by a new certificate; no restart is needed"
        );
    }
}

/// Warns of what others on the network could read or do: sockets that the operator has left open, and gossip,
/// which is never encrypted.
fn warn_of_open_sockets(config: &Config) {
    let Config { grpc, http, cluster, tls, store, .. } = config;
    let warn = |setting, address: SocketAddr, what| {
        if !config::is_local(address) {
            tracing::warn!(setting, %address, "{what}");
        }
    };
    if tls.certificate.is_none() {
        for (setting, address) in [("grpc.listen", grpc.listen), ("http.listen", http.listen)] {
            warn(
                setting,
                address,
                "this socket is open to other machines and not encrypted: keep it in a private network",
            );
        }
    } else if tls.client_authority.is_none() && http.tokens_file.is_none() {
        let what = "takes rows from whoever connects: set tls.client_authority or http.tokens_file";
        warn("grpc.listen", grpc.listen, what);
    }
    if http.tokens_file.is_none() {
        warn(
            "http.listen",
            http.listen,
            "everybody who can connect may ask, because http.tokens_file is not set",
        );
    }
    if let config::Store::Server { urls, authority: None, .. } = store
        && config::leave_machine(urls)
    {
        tracing::warn!(
            setting = "store.urls",
            "rows and the store's password are sent to another machine without encryption: keep both in a \
             private network"
        );
    }
    if !cluster.seeds.is_empty() {
        warn("cluster.listen", cluster.listen, "gossip is not encrypted: keep it in a private network");
    }
}

//! Loads the node's credentials: certificates, tokens and the cluster secret. This runs first, so that an
//! unusable file aborts startup.

use std::{net::SocketAddr, sync::Arc};

use anyhow::Context as _;
use metaflow_tls::Server;

use super::data_dir::DataDir;
use crate::api::http::{AllowedHosts, Authorizer};
use crate::auth::cluster_secret::Secret;
use crate::auth::tokens::{SharedTokens, Tokens};
use crate::auth::{oidc, secrets};
use crate::clock;
use crate::cluster::admission;
use crate::config::{self, Config};

/// Warn this many days before expiry, which leaves enough time to renew a certificate.
const EXPIRY_WARNING_DAYS: u64 = 30;

/// TLS and authentication for the listeners. Each part is optional if the configuration allows it.
pub(super) struct Credentials {
    pub(super) http: Option<Server>,
    pub(super) grpc: Option<Server>,
    pub(super) tokens: Option<SharedTokens>,
    pub(super) secret: Option<Secret>,
    pub(super) oidc: Option<Arc<oidc::Provider>>,
}

impl Credentials {
    /// Reads the credential files and warns about unprotected listeners.
    pub(super) fn load(config: &Config) -> anyhow::Result<Self> {
        let (http, grpc) = (config.tls.http()?, config.tls.grpc()?);
        let tokens = config.http.tokens_file.clone().map(Tokens::load).transpose();
        let tokens =
            tokens.context("invalid http.tokens_file in the configuration")?.map(SharedTokens::watch);
        let secret = config.cluster.secret_file.clone().map(Secret::load).transpose();
        let secret = secret.context("invalid cluster.secret_file in the configuration")?;
        check_client_credentials(config)?;
        admission::authority(config).context("invalid join.ca_key in the configuration")?;
        warn_if_exposed(config);
        warn_if_expiring(grpc.as_ref());
        Ok(Self { http, grpc, tokens, secret, oidc: oidc::Provider::load(config)?.map(Arc::new) })
    }

    pub(super) fn authorizer(&self, config: &Config, dir: &DataDir) -> anyhow::Result<Authorizer> {
        let public_url = config.http.public_url.as_ref().and_then(|url| url.parse::<reqwest::Url>().ok());
        let mut hosts = config.http.allowed_hosts.clone();
        hosts.extend(
            public_url.and_then(|url| url.domain().filter(|it| *it != "localhost").map(str::to_owned)),
        );
        let own_name = config.cluster.display_name(config.node_id);
        Ok(Authorizer {
            tokens: self.tokens.clone(),
            allowed_hosts: AllowedHosts::new(hosts, own_name, self.http.clone()),
            proxy: Arc::new(config.proxy_login.clone()),
            oidc: self.oidc.clone(),
            roles: Arc::new(config.roles.clone()),
            secret: self.secret.clone().map_or_else(|| own_secret(dir), Ok)?,
        })
    }
}

/// The secret of a node that has no cluster secret. It is stored, so that sessions outlast a restart.
fn own_secret(dir: &DataDir) -> anyhow::Result<Secret> {
    let file = dir.path.join("session-secret");
    if !file.exists() {
        let secret = secrets::generate().context("failed to get random bytes from the system")?;
        metaflow_files::replace(&file, secret, metaflow_files::PRIVATE)?;
    }
    Ok(Secret::load(file)?)
}

/// The tokens that agents must present. None are required if agents use client certificates.
pub(super) fn agent_tokens(config: &Config, tokens: Option<SharedTokens>) -> Option<SharedTokens> {
    tokens.filter(|_| config.tls.client_ca.is_none())
}

/// Validates the credentials for outgoing connections, so that errors surface at startup rather than on first
/// use.
fn check_client_credentials(config: &Config) -> anyhow::Result<()> {
    config.tls.peers()?;
    config::store_tls(&config.store)?;
    Ok(())
}

/// Warns if the certificate expires soon, since expiry would cut off all agents at once.
fn warn_if_expiring(tls: Option<&Server>) {
    let Some(end) = tls.map(Server::certificate_expiry) else { return };
    let days = end.saturating_sub(clock::seconds().into()) / (24 * 3600);
    if days < EXPIRY_WARNING_DAYS {
        tracing::warn!(
            days,
            "tls.certificate expires soon: replace the file with a new certificate; no restart is needed"
        );
    }
}

/// Warns about network exposure: listeners without TLS or authentication, and gossip, which is never
/// encrypted.
fn warn_if_exposed(config: &Config) {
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
                "this listener is reachable from other machines and not encrypted: keep it in a private \
                 network",
            );
        }
    } else if tls.client_ca.is_none() && http.tokens_file.is_none() {
        let what = "accepts rows from any client: set tls.client_ca or http.tokens_file";
        warn("grpc.listen", grpc.listen, what);
    }
    if http.tokens_file.is_none() {
        warn(
            "http.listen",
            http.listen,
            "anyone who can connect can run queries, because http.tokens_file is not set",
        );
    }
    if let config::Store::Server { urls, ca: None, .. } = store
        && config::any_remote(urls)
    {
        tracing::warn!(
            setting = "store.urls",
            "rows and the ClickHouse password are sent to another machine unencrypted: keep both machines in \
             a private network"
        );
    }
    if !cluster.seeds.is_empty() {
        warn("cluster.listen", cluster.listen, "gossip is not encrypted: keep it in a private network");
    }
}

//! The `[tls]` and `[discovery.tls]` sections: certificates for connections to nodes and to service
//! registries.

use std::path::PathBuf;

use anyhow::ensure;
use serde::{Deserialize, Serialize};

/// PEM files, reloaded when they change.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default, deny_unknown_fields)]
pub struct Tls {
    /// CA certificates used to verify nodes. If unset, connections are unencrypted.
    pub ca: Option<PathBuf>,
    /// The agent's client certificate, for nodes that require one.
    pub certificate: Option<PathBuf>,
    /// Private key of the certificate.
    pub key: Option<PathBuf>,
}

impl Tls {
    pub(super) fn check(&self) -> anyhow::Result<()> {
        let Self { ca, certificate, key } = self;
        ensure!(certificate.is_some() == key.is_some(), "tls.certificate and tls.key must be set together");
        ensure!(
            ca.is_some() || certificate.is_none(),
            "tls.certificate requires tls.ca, the CA that issued the nodes' certificates"
        );
        Ok(())
    }
}

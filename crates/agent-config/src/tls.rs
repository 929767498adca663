//! The `[tls]` and `[discovery.tls]` sections: certificates for connections to nodes and to service
//! registries.

use std::path::PathBuf;

use anyhow::{Context as _, ensure};
use metaflow_tls::{Client, ClientFiles, HTTP_1, HTTP_2, Identity};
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

    /// Loads the TLS client for connections to nodes. Returns `None` if TLS is disabled.
    pub fn client(&self) -> Result<Option<Client>, metaflow_tls::Error> {
        let Some(ca) = self.ca.clone() else { return Ok(None) };
        Client::load(ClientFiles { ca, identity: self.identity() }, HTTP_2).map(Some)
    }

    /// Loads the TLS client for a service registry. Falls back to the system's CA certificates.
    pub fn registry_client(&self) -> anyhow::Result<Client> {
        let ca = self.ca.clone().or_else(metaflow_tls::system_ca_bundle);
        let ca = ca.context("discovery.tls.ca is not set and no system CA certificates were found")?;
        Ok(Client::load(ClientFiles { ca, identity: self.identity() }, HTTP_1)?)
    }

    fn identity(&self) -> Option<Identity> {
        let Self { ca: _, certificate, key } = self.clone();
        certificate.zip(key).map(|(certificate, key)| Identity { certificate, key })
    }
}

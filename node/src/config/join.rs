//! The settings of a signer: a node through which others join.

use std::{path::PathBuf, time::Duration};

use anyhow::ensure;
use serde::Deserialize;

use super::Config;

/// Programs reload a certificate within five seconds, and must do so before the previous one expires.
const LIFETIMES: std::ops::RangeInclusive<Duration> =
    Duration::from_secs(20)..=Duration::from_secs(3_650 * 86_400);

#[derive(Debug, Clone, PartialEq, Eq, Deserialize)]
#[serde(deny_unknown_fields, default)]
pub struct Join {
    /// The key of the first certificate in `tls.client_ca`.
    pub ca_key: Option<PathBuf>,
    #[serde(with = "humantime_serde")]
    pub certificate_lifetime: Duration,
    /// The first and last ID that it assigns.
    pub node_ids: [u16; 2],
}

impl Default for Join {
    fn default() -> Self {
        Self { ca_key: None, certificate_lifetime: Duration::from_secs(365 * 86_400), node_ids: [1, 1023] }
    }
}

pub(super) fn check(config: &Config) -> anyhow::Result<()> {
    let Join { ca_key, certificate_lifetime, node_ids: [first, last] } = &config.join;
    ensure!(LIFETIMES.contains(certificate_lifetime), "join.certificate_lifetime must be 20s to 3650d");
    ensure!(1 <= *first && first <= last && *last <= 1023, "join.node_ids must be a range within [1, 1023]");
    ensure!(
        ca_key.is_none() || config.tls.client_ca.is_some() && config.http.tokens_file.is_some(),
        "join.ca_key requires tls.client_ca and http.tokens_file: without tokens, anyone could join"
    );
    Ok(())
}

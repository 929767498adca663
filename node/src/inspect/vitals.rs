//! The measurements of a node that alerting rules check. Unlike `doctor`'s, they are cheap and need no store.

use std::collections::BTreeSet;

use metaflow_actors::store::regions::Condition;
use serde::{Deserialize, Serialize};

use super::Components;
use crate::config::Config;

#[derive(Debug, Default, Serialize, Deserialize)]
#[serde(default)]
pub(crate) struct Vitals {
    /// How long the oldest batch has been waiting for the store, if that exceeds `ingest.lag_max`.
    pub(crate) lag_seconds: Option<u64>,
    /// For how long the store has not responded.
    pub(crate) store_down_seconds: Option<u64>,
    /// The servers of the node's shard that are not complete, if it has several.
    pub(crate) degraded_servers: Vec<String>,
    /// The shards that its queries lack, or read incompletely.
    pub(crate) missing_shards: Vec<String>,
    /// The free and the total space of the data directory's file system.
    pub(crate) disk_bytes: (u64, u64),
    /// The setting that names each certificate, and its expiry in Unix seconds.
    pub(crate) certificates: Vec<(String, u64)>,
    /// The names of the rules whose last evaluation on this node failed.
    pub(crate) failing_rules: BTreeSet<String>,
}

pub(super) async fn measure(
    config: &Config,
    Components { pipeline, store, .. }: &Components,
    failing_rules: BTreeSet<String>,
) -> Result<Vitals, String> {
    let lag = pipeline.excessive_lag(config.ingest.lag_max).await;
    let store_down_seconds = store.down_for().map(|time| time.as_secs());
    let (topology, mut servers) = (store.topology(), store.topology().statuses());
    servers.retain(|it| it.shard == topology.own && it.condition != Condition::Complete);
    let degraded_servers =
        servers.into_iter().map(|it| it.url).filter(|_| topology.own_urls().len() > 1).collect();
    let missing_shards = topology.missing_shards();
    let (data_dir, tls) = (config.data_dir.clone(), config.tls.clone());
    let read = move || {
        let disk =
            rustix::fs::statvfs(&data_dir).map_err(|error| format!("failed to read data_dir: {error}"))?;
        let expiries = match tls.grpc() {
            Ok(Some(tls)) => [Some(tls.certificate_expiry()), tls.client_ca_expiry()],
            Ok(None) => [None, None],
            // The node could not restart with these files, as if they had expired.
            Err(_) => [Some(0), None],
        };
        let named = ["tls.certificate", "tls.client_ca"].into_iter().zip(expiries);
        Ok(Vitals {
            lag_seconds: lag.map(|lag| lag.as_secs()),
            store_down_seconds,
            degraded_servers,
            missing_shards,
            disk_bytes: (
                disk.f_bavail.saturating_mul(disk.f_frsize),
                disk.f_blocks.saturating_mul(disk.f_frsize),
            ),
            certificates: named.filter_map(|(name, end)| Some((name.to_owned(), end?))).collect(),
            failing_rules,
        })
    };
    tokio::task::spawn_blocking(read).await.map_err(|error| error.to_string())?
}

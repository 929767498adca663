//! Reads the servers of other shards through one of this node's own.

use std::time::Duration;

use futures::TryStreamExt as _;
use metaflow_counting::store::Decode;
use metaflow_query::{DISTRIBUTED_SETTINGS, distributed};

use super::{Error, INTERNAL_RESPONSE_BYTES_MAX, Store};

/// Allows for a new connection, which takes five round trips. Queries wait this long for a broken link.
pub(super) const PROBE_TIMEOUT: Duration = Duration::from_secs(3);
pub(super) const PROBE_TIMEOUT_MAX: Duration = Duration::from_secs(15);

/// Connections fail once and quickly, because their callers retry.
const CONNECTION_SETTINGS: [(&str, &str); 3] = [
    ("connections_with_failover_max_tries", "1"),
    ("use_hedged_requests", "0"),
    ("handshake_timeout_ms", "5000"),
];

/// Runs a query on one server of any shard.
pub(super) async fn rows_on<T: Decode>(store: &Store, url: &String, sql: &str) -> Result<Vec<T>, Error> {
    let topology = store.topology();
    if topology.servers.get(url).is_some_and(|server| server.member.shard == topology.own) {
        return store.at(url).client().select(sql).await;
    }
    let remote = topology.remote([url]);
    let sql = match distributed(sql, &remote) {
        // A system table. For others, this form would cost twice as much.
        same if same == sql => {
            format!("SELECT * FROM {}", remote.call(&format!("database = view({sql})")))
        }
        rewritten => rewritten,
    };
    let mut settings = connection_settings();
    settings.push(("receive_timeout", PROBE_TIMEOUT_MAX.as_secs().to_string()));
    let coordinator = topology.route(&[], None).coordinator.map_or_else(|| store.clone(), |it| store.at(&it));
    coordinator.query_rows(&sql, &settings, INTERNAL_RESPONSE_BYTES_MAX).try_collect().await
}

pub(super) fn distributed_settings() -> Vec<(&'static str, String)> {
    [owned(&DISTRIBUTED_SETTINGS), connection_settings()].concat()
}

pub(super) fn connection_settings() -> Vec<(&'static str, String)> {
    owned(&CONNECTION_SETTINGS)
}

pub(super) fn owned(settings: &[(&'static str, &str)]) -> Vec<(&'static str, String)> {
    settings.iter().map(|(name, value)| (*name, (*value).to_owned())).collect()
}

//! Keeps nodes from working off the same backlog, which would add most to the store's load when it is slow.
//!
//! Like repairs, they report on a server that they are at work, and probes bring that to the others. This
//! only saves work: a node that misses a report runs the job too.

use std::{convert::Infallible, time::Duration};

use tokio::time::sleep;

use super::Store;
use crate::store::topology::record;

const REPORT_INTERVAL: Duration = Duration::from_secs(10);
/// A node that has not reported for this long has stopped.
pub const TURN_SECONDS: u64 = 25;

/// Whether another node was the last to report work on a backlog, and did so recently.
pub fn is_backlog_taken(store: &Store) -> bool {
    let topology = store.topology();
    let states = topology.own_servers().filter(|(_, it)| it.is_reachable()).flat_map(|(_, it)| &it.state);
    let recent = states.filter_map(|state| {
        state.rollup_turn.filter(|(time_ms, _)| time_ms / 1_000 + TURN_SECONDS > state.now)
    });
    recent.max().is_some_and(|(_, node)| node != store.shared.node_id)
}

/// Reports that this node works on a backlog, until dropped.
pub async fn report_backlog(store: &Store) -> Infallible {
    loop {
        let report = record("rollup", "", &store.shared.node_id, None);
        if let Err(error) = store.write_records(&[report]).await {
            tracing::debug!(%error, "failed to report work on rollups");
        }
        sleep(REPORT_INTERVAL).await;
    }
}

//! Tracks rows that were inserted into closed minutes, so that queries can say so until the job has them.
//!
//! Each node knows its own, and reports the first of their minutes on a server. Probes bring that to the
//! other nodes within about three seconds, and to the same one after a restart.

use std::{
    collections::BTreeMap,
    convert::Infallible,
    sync::{Mutex, MutexGuard, PoisonError},
    time::Duration,
};

use tokio::time::{Instant, sleep};

use super::Store;
use crate::store::topology::record;

/// By then, the job has searched for late rows on some node, and has computed or reported their minutes.
const TTL: Duration = Duration::from_secs(150);
/// Limits how often the report changes.
const CHECK_INTERVAL: Duration = Duration::from_secs(1);
/// A report is repeated, because that of a node that has stopped must expire.
const REPEAT_INTERVAL: Duration = Duration::from_secs(60);

/// The closed minutes that this node has recently inserted rows into, and when it last did.
#[derive(Debug, Default)]
pub(in crate::store) struct LateMinutes(Mutex<BTreeMap<u32, Instant>>);

pub(super) fn late_minutes(store: &Store) -> MutexGuard<'_, BTreeMap<u32, Instant>> {
    let mut late = store.shared.rollups.late.0.lock().unwrap_or_else(PoisonError::into_inner);
    late.retain(|_, inserted| inserted.elapsed() < TTL);
    late
}

/// The first minute with late rows of any node.
pub(super) fn late_since(store: &Store) -> Option<u32> {
    let mut reports = late_reports(store);
    reports.insert(store.shared.node_id, first_late_minute(store));
    reports.into_values().flatten().min()
}

fn first_late_minute(store: &Store) -> Option<u32> {
    late_minutes(store).keys().next().copied()
}

/// Each node's latest report, whichever server it went to.
fn late_reports(store: &Store) -> BTreeMap<u32, Option<u32>> {
    let (topology, mut reports) = (store.topology(), vec![]);
    // Others are no longer probed, so their reports would never expire.
    let servers = topology.serving().map(|(_, it)| it).filter(|it| it.is_reachable());
    for state in servers.flat_map(|it| &it.state) {
        let is_recent = |time_ms: u64| time_ms / 1_000 + TTL.as_secs() > state.now;
        let recent = state.late_rows.iter().filter(|(_, (time_ms, _))| is_recent(*time_ms));
        reports.extend(recent.map(|(node, (time_ms, minute))| (*time_ms, *node, *minute)));
    }
    reports.sort_unstable();
    reports.into_iter().map(|(_, node, minute)| (node, minute)).collect()
}

/// Resumes this node's last report at once, so the servers must have been probed. The result keeps it
/// up to date until dropped.
pub fn report_late_rows(store: &Store) -> impl Future<Output = Infallible> + use<> {
    let mut reported = late_reports(store).remove(&store.shared.node_id).flatten();
    late_minutes(store).extend(reported.map(|minute| (minute, Instant::now())));
    let store = store.clone();
    let mut next_repeat = Instant::now();
    async move {
        loop {
            let first = first_late_minute(&store);
            if first != reported || first.is_some() && Instant::now() >= next_repeat {
                let report = record("late", &store.shared.node_id.to_string(), &first, None);
                match store.write_records(&[report]).await {
                    Ok(()) => (reported, next_repeat) = (first, Instant::now() + REPEAT_INTERVAL),
                    Err(error) => tracing::debug!(%error, "failed to report late rows"),
                }
            }
            sleep(CHECK_INTERVAL).await;
        }
    }
}

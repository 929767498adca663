//! Discovers other nodes through the configured seeds. Their names are re-resolved periodically, because the
//! addresses may change.
//!
//! Until a node responds, all seeds are contacted every interval. After that, one is contacted per interval,
//! so that a cluster heals even after a long partition.

use std::{
    collections::BTreeSet,
    net::SocketAddr,
    sync::{
        Arc,
        atomic::{AtomicBool, Ordering},
    },
    time::Duration,
};

use futures::future::join_all;
use tokio::{net::lookup_host, sync::mpsc, time::Instant};

use super::stats::{Stats, add};

/// Timeout per name, so that a slow resolver does not block the others.
const RESOLVE_TIMEOUT: Duration = Duration::from_secs(5);
const RESOLVE_INTERVAL_ALONE: Duration = Duration::from_secs(3);
const RESOLVE_INTERVAL_JOINED: Duration = Duration::from_secs(30);
const CONTACT_INTERVAL_JOINED: Duration = Duration::from_secs(2);
/// Maximum total number of seed addresses, since one name can resolve to many.
const ADDRESSES_MAX: usize = 64;

pub(super) struct Seeds {
    pub(super) names: Vec<String>,
    /// This node's own address, which may be in the list.
    pub(super) own: SocketAddr,
    pub(super) interval: Duration,
    /// Whether no other member is live.
    pub(super) alone: Arc<AtomicBool>,
    pub(super) stats: Arc<Stats>,
}

impl Seeds {
    /// Sends the addresses to contact until the receiver is dropped.
    pub(super) async fn run(self, contacts: mpsc::Sender<SocketAddr>) {
        let mut unresolved = BTreeSet::new();
        loop {
            let addresses = self.resolve(&mut unresolved).await;
            let resolved = Instant::now();
            let mut next = 0;
            loop {
                let alone = self.alone.load(Ordering::Relaxed);
                let resolve_interval = if alone { RESOLVE_INTERVAL_ALONE } else { RESOLVE_INTERVAL_JOINED };
                if resolved.elapsed() >= resolve_interval {
                    break;
                }
                let count = if alone { addresses.len() } else { addresses.len().min(1) };
                for _ in 0..count {
                    if contacts.send(addresses[next % addresses.len()]).await.is_err() {
                        return;
                    }
                    next += 1;
                }
                tokio::time::sleep(if alone { self.interval } else { CONTACT_INTERVAL_JOINED }).await;
            }
        }
    }

    async fn resolve(&self, unresolved: &mut BTreeSet<String>) -> Vec<SocketAddr> {
        let mut addresses = BTreeSet::new();
        // Resolve all names in parallel, so that a slow one does not delay the others.
        let lookups = self.names.iter().map(|name| tokio::time::timeout(RESOLVE_TIMEOUT, lookup_host(name)));
        for (name, found) in self.names.iter().zip(join_all(lookups).await) {
            match found {
                Ok(Ok(found)) => {
                    addresses.extend(found);
                    if unresolved.remove(name) {
                        tracing::info!(seed = name, "seed name resolves again");
                    }
                }
                failed => {
                    add(&self.stats.seeds_unresolved, 1);
                    if unresolved.insert(name.clone()) {
                        let error = match failed {
                            Ok(Err(error)) => error.to_string(),
                            _ => "the lookup timed out".to_owned(),
                        };
                        tracing::warn!(seed = name, error, "failed to resolve a seed name; retrying");
                    }
                }
            }
        }
        addresses.remove(&self.own);
        addresses.into_iter().take(ADDRESSES_MAX).collect()
    }
}

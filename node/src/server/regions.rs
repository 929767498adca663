//! Keeps track of the store's identity and of the other regions' stores, and gossips that identity.

use std::{sync::Arc, time::Duration};

use anyhow::{bail, ensure};
use metaflow_actors::store::Store;
use tokio::task::JoinHandle;

use super::start::STORE_RETRY_INTERVAL;
use crate::cluster::membership::Membership;
use crate::config::{self, Config};

/// The pause between probes of the other regions.
const PROBE_INTERVAL: Duration = Duration::from_secs(1);
/// The store may be restarted with other regions.
const TOPOLOGY_INTERVAL: Duration = Duration::from_secs(10);

/// Waits until the regions are known, and starts the task that follows them. An embedded store has none.
pub(super) async fn follow(
    config: &Config,
    store: &Store,
    membership: &Arc<Membership>,
) -> anyhow::Result<Option<JoinHandle<()>>> {
    if matches!(config.store, config::Store::Embedded { .. }) {
        return Ok(None);
    }
    while let Err(error) = store.read_topology().await {
        tracing::warn!(%error, "failed to read system.macros and system.tables, retrying");
        tokio::time::sleep(STORE_RETRY_INTERVAL).await;
    }
    let (topology, own) = (store.topology(), &config.cluster.region);
    if let Some(region) = &topology.region {
        ensure!(
            region == own,
            "cluster.region is {own:?}, but the store in store.urls belongs to region {region:?}: each node \
             must use its own region's store"
        );
    }
    membership.set_store(topology.id);
    store.probe_regions().await;
    check_node_id(store, config.node_id).await?;
    let (store, membership) = (store.clone(), Arc::clone(membership));
    Ok(Some(tokio::spawn(async move {
        let probe = async {
            loop {
                tokio::time::sleep(PROBE_INTERVAL).await;
                store.probe_regions().await;
            }
        };
        let read = async {
            loop {
                tokio::time::sleep(TOPOLOGY_INTERVAL).await;
                match store.read_topology().await {
                    Ok(()) => membership.set_store(store.topology().id),
                    Err(error) => tracing::debug!(%error, "failed to read the store's regions"),
                }
            }
        };
        tokio::join!(probe, read);
    })))
}

/// Refuses a new node whose ID another region has used. Gossip only detects nodes that run at the same time,
/// and only after both have allocated IDs. A region must be able to start nodes while it is cut off.
async fn check_node_id(store: &Store, node_id: u16) -> anyhow::Result<()> {
    match store.region_using(node_id).await {
        Ok(None) => {}
        Ok(Some(region)) => bail!(
            "node_id {node_id} has already been used in region {region:?}, so their dictionary IDs would \
             collide: choose a node_id that no region has used"
        ),
        Err(error) => tracing::warn!(%error, "failed to check whether another region has used this node_id"),
    }
    Ok(())
}

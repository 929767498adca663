//! Keeps track of the store's identity and of the other shards, and gossips that identity.

use std::{sync::Arc, time::Duration};

use anyhow::{bail, ensure};
use metaflow_actors::store::{Store, regions::Shard};
use tokio::task::JoinHandle;

use super::{DataDir, data_dir::pin_shard, resources, start::STORE_RETRY_INTERVAL};
use crate::cluster::membership::Membership;
use crate::config::{self, Config};

/// The pause between probes of the other shards.
const PROBE_INTERVAL: Duration = Duration::from_secs(1);
/// The store may be restarted with other shards.
const TOPOLOGY_INTERVAL: Duration = Duration::from_secs(10);

/// Waits until the shards are known, and starts the task that follows them. An embedded store has none.
pub(super) async fn follow(
    config: &Config,
    dir: &DataDir,
    store: &Store,
    membership: &Arc<Membership>,
) -> anyhow::Result<Option<JoinHandle<()>>> {
    let config::Store::Server { urls, .. } = &config.store else { return Ok(None) };
    while let Err(error) = store.read_topology().await {
        tracing::warn!(%error, "failed to read system.macros and system.tables, retrying");
        tokio::time::sleep(STORE_RETRY_INTERVAL).await;
    }
    let (topology, own) = (store.topology(), &config.cluster.region);
    if let Some(Shard { region, .. }) = &topology.own {
        ensure!(
            region == own,
            "cluster.region is {own:?}, but the store in store.urls belongs to region {region:?}: each node \
             must use its own region's store"
        );
    }
    ensure!(
        urls.len() == 1 || topology.siblings().next().is_none(),
        "store.urls: a node writes to one shard, so list only that one: it leads to the others"
    );
    let number = topology.shard_number();
    let pinned = pin_shard(&dir.path, number)?;
    ensure!(
        pinned == number,
        "store.urls leads to shard {number} of the region, but this node's WAL and IDs belong to shard \
         {pinned}: correct store.urls, or start a new node with another node_id and data_dir"
    );
    membership.set_store(topology.id, number);
    store.probe_shards().await;
    check_node_id(store, config.node_id).await?;
    let (store, membership) = (store.clone(), Arc::clone(membership));
    Ok(Some(tokio::spawn(async move {
        let probe = async {
            loop {
                tokio::time::sleep(PROBE_INTERVAL).await;
                store.probe_shards().await;
            }
        };
        let read = async {
            loop {
                tokio::time::sleep(TOPOLOGY_INTERVAL).await;
                match store.read_topology().await {
                    Ok(()) => membership.set_store(store.topology().id, number),
                    Err(error) => tracing::debug!(%error, "failed to read the store's shards"),
                }
            }
        };
        tokio::join!(probe, read, resources::copy_from_shards(store.clone()));
    })))
}

/// Refuses a new node whose ID another shard has used. Gossip only detects nodes that run at the same time,
/// and only after both have allocated IDs. A region must be able to start nodes while it is cut off.
async fn check_node_id(store: &Store, node_id: u16) -> anyhow::Result<()> {
    match store.shard_using(node_id).await {
        Ok(None) => {}
        Ok(Some(Shard { region, number })) => bail!(
            "node_id {node_id} has already been used in region {region:?} (shard {number}), so their \
             dictionary IDs would collide: choose a node_id that no node has used"
        ),
        Err(error) => tracing::warn!(%error, "failed to check whether another shard has used this node_id"),
    }
    Ok(())
}

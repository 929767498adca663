//! The store's record of the nodes that an operator has removed.
//!
//! The other nodes ignore a removed one, and after a change of the cluster secret they cannot even tell it.
//! But it needs the store to read or write, so it finds its removal there. This stops MetaFlow, not somebody
//! who has taken the store's passwords from that machine.

use futures::future::join_all;

use super::{
    Error, Store,
    topology::{Removals, record},
};

/// The latest of these decisions and of those that the last probe of any server returned.
pub fn removals(store: &Store, mut known: Removals) -> Removals {
    let topology = store.topology();
    for (node_id, removal) in topology.servers.values().flat_map(|it| &it.state).flat_map(|it| &it.removals) {
        known.entry(*node_id).and_modify(|it| *it = (*removal).max(*it)).or_insert(*removal);
    }
    known
}

/// Gives the reachable servers of this node's shard the decisions that they lack.
pub async fn record_removals(store: &Store, removals: &Removals) -> Result<(), Error> {
    let topology = store.topology();
    let servers = topology.members_of(&topology.own).filter(|(_, it)| it.is_reachable());
    let writes = servers.filter_map(|(url, server)| {
        let recorded = &server.state.as_ref()?.removals;
        let lacking = removals.iter().filter(|(node_id, it)| recorded.get(*node_id) < Some(*it));
        let rows = Vec::from_iter(
            lacking.map(|(node_id, it)| record("removal", &node_id.to_string(), it, Some(it.version))),
        );
        (!rows.is_empty()).then_some(async move { store.at(url).write_records(&rows).await })
    });
    join_all(Vec::from_iter(writes)).await.into_iter().collect()
}

/// Fails if a server has the removal of this node.
pub fn ensure_admitted(store: &Store) -> Result<(), Error> {
    let node_id = store.shared.node_id;
    let removals = removals(store, Removals::new());
    if removals.iter().any(|(id, it)| u32::from(*id) == node_id && it.is_removed) {
        return Err(Error::Setup(removal_message(node_id)));
    }
    Ok(())
}

/// Why a removed node stops.
pub fn removal_message(node_id: u32) -> String {
    format!(
        "node {node_id} was removed from the cluster: set it up as a new node with another node_id, or run \
         `metaflow ctl member readmit {node_id}` against another node"
    )
}

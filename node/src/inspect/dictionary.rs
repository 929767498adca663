//! Dictionary inspection: statistics, which nodes hold a tag value, and what an ID resolves to.

use metaflow_actors::metadata::dictionary::{Dictionary, NodeId};
use metaflow_actors::metadata::placement::partition_of;
use metaflow_actors::store::Store;
use metaflow_api::dictionary::{
    DictionaryStats, KindStats, Lookup, LookupParams, NodeLookup, NodeResolution, Resolution, ResolveParams,
    TagId, TagKind,
};
use metaflow_schema::tables::DICTIONARY;
use serde::{Deserialize, Serialize};

use super::{
    InspectError, InspectResult, Inspector, Topic, check_length, gather, query_store, responded,
    unresponsive_nodes,
};

/// Once this share of an ID range is used, the operator should plan a new node ID.
const WARN_SHARE: f64 = 0.5;

/// What one node and its ClickHouse know about an ID.
#[derive(Serialize, Deserialize)]
pub(super) struct IdState {
    name: Option<String>,
    canonical_id: Option<u32>,
    stored_names: Vec<String>,
    store_error: Option<String>,
}

/// Number of tag values by kind.
pub(super) fn stats(dictionary: &Dictionary) -> DictionaryStats {
    let kinds = dictionary
        .stats()
        .into_iter()
        .map(|stats| KindStats {
            kind: TagKind(stats.kind),
            names: stats.names,
            aliases: stats.aliases,
            highest_id: stats.highest_id,
            used_share: stats.used_fraction(),
            is_half_used: stats.used_fraction() >= WARN_SHARE,
            overflowed: stats.overflowed,
        })
        .collect();
    DictionaryStats { kinds, pending: dictionary.pending(), conflicts: dictionary.conflicts() }
}

/// This node's IDs for a tag value, the canonical one first.
pub(super) async fn name(dictionary: &Dictionary, params: &LookupParams) -> InspectResult<Vec<TagId>> {
    let (kind, name) = (params.kind.0, params.name.clone());
    let dictionary = dictionary.clone();
    let ids = blocking(move || dictionary.ids_of(kind, &name).map_err(|error| error.to_string())).await?;
    let ids = ids
        .into_iter()
        .map(|(id, is_stored)| TagId { id, assigned_by: NodeId::of(id).map(NodeId::get), is_stored })
        .collect();
    Ok(ids)
}

/// An ID's tag value on this node and in ClickHouse.
pub(super) async fn id(
    dictionary: &Dictionary,
    store: &Store,
    params: &ResolveParams,
) -> InspectResult<IdState> {
    let (kind, id) = (params.kind.0, params.id);
    let resolver = dictionary.clone();
    let name = blocking(move || resolver.resolve(kind, id).map_err(|error| error.to_string())).await?;
    let canonical = name.as_ref().and_then(|name| dictionary.lookup(kind, name));
    let sql = format!(
        "SELECT DISTINCT hex(name) FROM {}.`{}` WHERE kind = {} AND id = {id} LIMIT 10",
        DICTIONARY.database, DICTIONARY.name, kind as u8
    );
    let stored = query_store(store, &sql)
        .await
        .map(|rows| rows.iter().filter_map(|row| from_hex(row.first()?)).collect::<Vec<String>>());
    let (stored, store_error) = match stored {
        Ok(names) => (names, None),
        Err(error) => (vec![], Some(error)),
    };
    Ok(IdState { name, canonical_id: canonical, stored_names: stored, store_error })
}

/// A tag value's partition, the nodes that hold it, and each node's IDs for it.
pub(crate) async fn lookup(inspector: &Inspector, params: LookupParams) -> InspectResult<Lookup> {
    let (kind, name) = (params.kind.0, params.name.as_str());
    check_length("name", name)?;
    let partition = Dictionary::partition(kind, name);
    let snapshot = inspector.cluster.peers.require()?.placement();
    let owners = snapshot.placement().map(|placement| placement.owners(snapshot.region(), partition));
    let own = NodeId::new(inspector.cluster.own_id());
    let owner = owners.map_or(own, |owners| owners.owner());
    let replicas: Vec<String> = owners
        .into_iter()
        .flat_map(|owners| owners.replicas())
        .map(|node| inspector.cluster.node_name(node))
        .collect();
    let responses = gather::<Vec<TagId>>(inspector, &Topic::DictionaryName(params.clone()), None).await?;
    let nodes: Vec<NodeLookup> = responded(&responses)
        .map(|(node_id, name, ids)| {
            let holds = NodeId::new(node_id)
                .is_some_and(|node| owners.is_none_or(|owners| owners.iter().any(|holder| holder == node)));
            NodeLookup { node_id, name, holds, ids: ids.clone() }
        })
        .collect();
    let canonical = nodes.iter().filter_map(|node| Some(node.ids.first()?.id)).min();
    Ok(Lookup {
        kind: TagKind(kind),
        name: name.to_owned(),
        partition: partition.get(),
        owner: owner.map(|owner| inspector.cluster.node_name(owner)),
        replicas,
        canonical_id: canonical,
        nodes,
        unresponsive: unresponsive_nodes(&responses),
    })
}

/// The node that allocated an ID, and its tag value on every node and in ClickHouse.
pub(crate) async fn resolve(inspector: &Inspector, params: ResolveParams) -> InspectResult<Resolution> {
    let (kind, id) = (params.kind.0, params.id);
    let responses = gather::<IdState>(inspector, &Topic::DictionaryId(params), None).await?;
    let mut names: Vec<String> = Vec::new();
    let mut nodes = Vec::new();
    for (node_id, name, state) in responded(&responses) {
        for name in state.stored_names.iter().chain(&state.name) {
            if !names.contains(name) {
                names.push(name.clone());
            }
        }
        nodes.push(NodeResolution {
            node_id,
            name,
            is_known: state.name.is_some(),
            is_stored: !state.stored_names.is_empty(),
            canonical_id: state.canonical_id,
            store_error: state.store_error.clone(),
        });
    }
    let partition = names.first().map(|name| partition_of(kind, name).get());
    Ok(Resolution {
        kind: TagKind(kind),
        id,
        assigned_by: NodeId::of(id).map(|node| inspector.cluster.node_name(node)),
        names,
        partition,
        nodes,
        unresponsive: unresponsive_nodes(&responses),
    })
}

/// Runs blocking disk work on the blocking pool.
pub(super) async fn blocking<T: Send + 'static>(
    work: impl FnOnce() -> Result<T, String> + Send + 'static,
) -> Result<T, InspectError> {
    let done = tokio::task::spawn_blocking(work).await;
    Ok(done.map_err(|error| InspectError::Unavailable(error.to_string()))??)
}

/// Decodes a tag value. Values may contain any character and ClickHouse's results are line-based, so they are
/// fetched as hexadecimal.
pub(super) fn from_hex(text: &str) -> Option<String> {
    if !text.is_ascii() || !text.len().is_multiple_of(2) {
        return None;
    }
    let pairs = (0..text.len()).step_by(2).map(|at| u8::from_str_radix(&text[at..at + 2], 16).ok());
    String::from_utf8(pairs.collect::<Option<Vec<u8>>>()?).ok()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn hex_decodes_to_the_original_name() {
        assert_eq!(from_hex("612F0A09C3A9").as_deref(), Some("a/\n\té"));
        for wrong in ["6", "zz", "ff", "é"] {
            assert_eq!(from_hex(wrong), None, "{wrong}");
        }
    }
}

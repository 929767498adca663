//! What a signer gives to new members: node IDs, secrets, and the addresses of the nodes.
//!
//! Each signer has a block of node IDs, whose arbiter is its store. Signers that share a store share their
//! block, and claim IDs as nodes claim ID ranges: each writes its claim and then reads the others, and gives
//! up an ID if it sees one. A signer with another store gets a block of its own in the same way.

use std::{
    hash::{BuildHasher as _, RandomState},
    ops::Range,
};

use anyhow::{Context as _, Result, bail};
use metaflow_actors::metadata::dictionary::{ClaimStore as _, NodeId};
use metaflow_actors::store::{self, Removals, Store, ranges, removals};
use metaflow_join::authority::{Authority, read, read_certificates};
use metaflow_join::protocol::{Needs, Node, NodeSettings};

use super::membership::{Member, View};
use crate::auth::tokens;
use crate::config::{self, Config};

/// A new block is this part of the signer's: 127 IDs of the first.
const BLOCK_DIVISOR: u16 = 8;

/// Concurrent claims would be safe, but would each give up the same IDs.
static CLAIMING: tokio::sync::Mutex<()> = tokio::sync::Mutex::const_new(());

pub(crate) fn ca(config: &Config) -> Result<String> {
    let file = config.tls.client_ca.as_deref();
    read_certificates(file.context("this node has no CA: `metaflow init` starts a cluster")?)
}

/// `None` unless this node is a signer.
pub(crate) fn authority(config: &Config) -> Result<Option<Authority>> {
    let files = config.tls.client_ca.as_deref().zip(config.join.ca_key.as_deref());
    files.map(|(certificate, key)| Authority::load(certificate, key)).transpose()
}

/// The running nodes, this one first.
pub(crate) fn nodes(view: &View) -> Vec<Node> {
    let mut members = Vec::from_iter(view.live());
    members.sort_by_key(|member| (member.node_id != view.own, member.node_id));
    let node = |Member { gossip, metadata, .. }: &Member| {
        Some(Node {
            region: metadata.region.clone(),
            gossip: *gossip,
            grpc: metadata.grpc?,
            http: metadata.http?,
        })
    };
    members.into_iter().filter_map(node).collect()
}

pub(crate) fn store_passwords(config: &Config) -> Result<[String; 2]> {
    match &config.store {
        config::Store::Server { password_file: Some(own), query_password_file: Some(query), .. } => {
            Ok([read(own)?, read(query)?])
        }
        _ => bail!("a signer needs store.password_file and store.query_password_file"),
    }
}

/// `ids` are from [`claim_ids`].
pub(crate) fn node_settings(config: &Config, store: &Store, ids: Range<u16>) -> Result<NodeSettings> {
    let config::Store::Server { user, query_user: Some(query_user), .. } = &config.store else {
        bail!("a signer needs store.query_user");
    };
    let files = config.cluster.secret_file.as_ref().zip(config.http.tokens_file.as_ref());
    let (secret, tokens) = files.context("a signer needs cluster.secret_file and http.tokens_file")?;
    Ok(NodeSettings {
        node_id: ids.start,
        node_ids: if ids.len() > 1 { [ids.start + 1, ids.end - 1] } else { config.join.node_ids },
        cluster_name: config.cluster.name.clone(),
        cluster_secret: read(secret)?,
        tokens: tokens::without_join_tokens(&read(tokens)?)?,
        region: config.cluster.region.clone(),
        shard: store.topology().own.number,
        store_urls: store.topology().own_urls(),
        store_users: [user.clone(), query_user.clone()],
    })
}

/// Claims the next IDs of a block. `None` if too few are left.
pub(crate) async fn claim_ids(
    store: &Store,
    view: &View,
    [first, last]: [u16; 2],
    needs: Needs,
) -> Result<Option<Range<u16>>, store::Error> {
    let count = if needs == Needs::IdBlock { ((last + 1 - first) / BLOCK_DIVISOR).max(2) } else { 1 };
    let (claims, _guard) = (ranges::node_id_claims(store), CLAIMING.lock().await);
    // A server that is behind may lack earlier claims.
    store.complete_server()?;
    let claims_on = async |ids: Range<u16>| claims.holders(ids.start.into()..ids.end.into()).await;
    // A binary search for the end of the block's claims. The store may also have those of other blocks.
    let (mut start, mut free) = (first, last + 1);
    while start < free {
        let middle = start.midpoint(free);
        if claims_on(middle..last + 1).await?.is_empty() { free = middle } else { start = middle + 1 }
    }
    while start + count <= last + 1 {
        let wanted = u32::from(start)..u32::from(start + count);
        if claims.claimable(wanted.clone()) != wanted {
            if count > 1 {
                let reason =
                    "a block of IDs needs all servers of this node's shard: see metaflow ctl store list";
                return Err(store::Error::Setup(reason.to_owned()));
            }
            start += 1;
            continue;
        }
        let (ids, holder) = (start..start + count, RandomState::new().hash_one(start));
        if claims_on(ids.clone()).await?.is_empty() && !is_configured(store, view, start).await? {
            claims.record(start.into()..ids.end.into(), holder).await?;
            if claims_on(ids.clone()).await?.into_iter().eq([holder]) {
                return Ok(Some(ids));
            }
        }
        start += 1;
    }
    Ok(None)
}

/// Whether an operator has given this ID to a node by hand, or removed it. One that only ever ran in another
/// shard is refused when the new node starts.
async fn is_configured(store: &Store, view: &View, id: u16) -> Result<bool, store::Error> {
    let is_known = view.member(id).is_some() || removals::removals(store, Removals::new()).contains_key(&id);
    match NodeId::new(id) {
        Some(node) if !is_known => Ok(ranges::id_ranges(store, node).highest().await?.is_some()),
        _ => Ok(true),
    }
}

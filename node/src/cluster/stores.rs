//! Finds the data that this node's queries cannot see: that of unreachable shards, and that of nodes whose
//! store is neither this node's nor one of its shards. Nodes gossip their store's ID for this.

use std::collections::BTreeSet;

use metaflow_actors::store::regions::{Shard, Topology};
use metaflow_api::query::Partial;

use super::membership::{Member, View};

/// A reason why queries fail or their results are partial.
pub(crate) struct Gap {
    pub(crate) problem: String,
    pub(crate) advice: &'static str,
}

/// The current gaps, for `status` and `doctor`.
pub(crate) fn gaps(view: &View, topology: &Topology) -> Vec<Gap> {
    // The other shards are probed as the query user, so nothing is known about them.
    if topology.is_reader_rejected {
        return vec![Gap {
            problem: "queries fail: this node's store rejects store.query_user or its password".to_owned(),
            advice: "correct store.query_user and store.query_password_file on this node, and restart it; \
                 for `metaflow store`, the password is the one in its --query-password-file",
        }];
    }
    let unreachable = topology.peers.iter().filter_map(|(shard, state)| {
        let reason = state.as_ref().err()?;
        Some(Gap {
            problem: format!("queries are partial: {}: {reason}", describe_unreachable(topology, shard)),
            advice: "check that store, its URL in --shard of this node's store, and the link between the \
                 two; results are complete again as soon as it responds",
        })
    });
    let unrelated = describe(&unrelated(view, topology)).map(|found| Gap {
        problem: format!("queries are partial: {found}"),
        advice: "point all nodes at the same server, or start their stores with --region and the same \
             --shard list (docs/regions.md); remove retired nodes with metaflow ctl member remove",
    });
    unreachable.chain(unrelated).collect()
}

/// Describes a result that was computed without the shards in `unreachable`. `None` if it is complete.
pub(crate) fn partial(view: &View, topology: &Topology, unreachable: &BTreeSet<String>) -> Option<Partial> {
    let members = unrelated(view, topology);
    let unreachable: Vec<Shard> = unreachable.iter().filter_map(|name| name.parse().ok()).collect();
    let reasons = unreachable.iter().map(|shard| describe_unreachable(topology, shard));
    let reasons: Vec<_> = reasons.chain(describe(&members)).collect();
    let mut regions: BTreeSet<_> = unreachable.into_iter().map(|shard| shard.region).collect();
    regions
        .extend(members.iter().map(|member| member.metadata.region.clone()).filter(|name| !name.is_empty()));
    (!reasons.is_empty()).then(|| Partial {
        missing_regions: regions.into_iter().collect(),
        message: format!("partial result: {}", reasons.join(", and ")),
    })
}

/// The nodes that write to a store which this node's queries do not read. Dead nodes count, because they may
/// only be cut off.
fn unrelated<'a>(view: &'a View, topology: &Topology) -> Vec<&'a Member> {
    let is_unrelated = |member: &&Member| {
        let store = &member.metadata.store;
        let is_known = *store == topology.id || topology.peers.values().flatten().any(|id| id == store);
        let shard = Shard { region: member.metadata.region.clone(), number: member.metadata.store_shard };
        // An unreachable shard is reported as such, and its store's ID is unknown.
        let is_unreachable = topology.peers.get(&shard).is_some_and(Result::is_err);
        !(member.node_id == view.own || store.is_empty() || is_known || is_unreachable)
    };
    view.live().chain(view.dead()).filter(is_unrelated).collect()
}

fn describe_unreachable(topology: &Topology, Shard { region, number }: &Shard) -> String {
    if topology.shards().any(|other| other.region == *region && !other.is_first()) {
        format!("shard {number} of region {region} is unreachable")
    } else {
        format!("the store of region {region} is unreachable")
    }
}

fn describe(members: &[&Member]) -> Option<String> {
    let name = &members.first()?.metadata.name;
    let others = if members.len() > 1 { format!(" and {} more", members.len() - 1) } else { String::new() };
    Some(format!("the rows of node {name}{others} are in an unrelated store"))
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::cluster::membership::{NodeMetadata, State};

    /// The regions that are missing at a node in eu, if another node has this region and store.
    fn check(us: Result<&str, &str>, region: &str, store: &str, live: bool) -> Option<Vec<String>> {
        let (region, store) = (region.to_owned(), store.to_owned());
        let member = Member {
            node_id: 2,
            gossip: ([127, 0, 0, 1], 1).into(),
            generation: 1,
            metadata: NodeMetadata { region, store, state: State::Ready, ..NodeMetadata::default() },
            live,
            ready_since: None,
            flaps: 0,
            skew_ms: None,
        };
        let view = View { cluster: String::new(), own: 1, members: vec![member], duplicates: vec![] };
        let peers = [("us".parse().unwrap(), us.map(str::to_owned).map_err(str::to_owned))].into();
        let topology = Topology { id: "a".to_owned(), own: "eu".parse().ok(), peers, ..Topology::default() };
        partial(&view, &topology, &BTreeSet::new()).map(|partial| partial.missing_regions)
    }

    #[test]
    fn only_stores_that_queries_do_not_read_are_unrelated() {
        for (us, region, store) in [(Ok("b"), "eu", "a"), (Ok("b"), "us", "b"), (Err(""), "us", "b")] {
            assert_eq!(check(us, region, store, true), None, "{region} {store}");
        }
        assert_eq!(check(Ok("b"), "eu", "", true), None, "it is still starting");
        for (region, live) in [("eu", true), ("us", true), ("asia", true), ("asia", false)] {
            assert_eq!(check(Ok("b"), region, "c", live), Some(vec![region.to_owned()]));
        }
        assert_eq!(check(Ok("b"), "", "c", true), Some(vec![]));
    }
}

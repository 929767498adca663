//! Finds the data that this node's queries cannot see: that of unreachable shards, and that of nodes whose
//! store is neither this node's nor one of its shards. Nodes gossip their store's ID for this.

pub(crate) mod backlog;
pub(crate) mod members;

use std::collections::BTreeSet;

use metaflow_actors::store::regions::{Condition, Shard, Topology};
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
    let servers = topology.statuses();
    let missing = topology.missing_shards().into_iter().filter_map(|name| name.parse::<Shard>().ok());
    let unreachable = missing.map(|shard| {
        let reasons = servers.iter().filter(|it| it.shard == shard).filter_map(|it| match &it.condition {
            Condition::Unreachable(reason) => Some(format!(": {}: {reason}", it.url)),
            _ => None,
        });
        Gap {
            problem: format!(
                "queries are partial: {}{}",
                describe_missing(topology, &shard),
                String::from_iter(reasons)
            ),
            advice: "check the servers in metaflow ctl store list, and the links between them; results are \
                 complete again as soon as a server with all rows responds",
        }
    });
    let unrelated = describe_unrelated(view, topology).map(|found| Gap {
        problem: format!("queries are partial: {found}"),
        advice: "give the nodes of each shard the same servers, and other shards another cluster.region or \
             store.shard (docs/store.md); remove retired nodes with metaflow ctl member remove",
    });
    let left = backlog::stranded_by_leaving(view, topology).map(|found| Gap {
        problem: format!("queries are partial: {found}"),
        advice: "start a node in that region; until then, no alert on recent rows resolves",
    });
    unreachable.chain(unrelated).chain(left).collect()
}

/// Describes a result that was computed without the shards in `unreachable`. `None` if it is complete.
pub(crate) fn partial(view: &View, topology: &Topology, unreachable: &BTreeSet<String>) -> Option<Partial> {
    let members = unrelated(view, topology);
    let unreachable: Vec<Shard> = unreachable.iter().filter_map(|name| name.parse().ok()).collect();
    let reasons = unreachable.iter().map(|shard| describe_missing(topology, shard));
    let reasons: Vec<_> = reasons.chain(describe(&members)).collect();
    let mut regions: BTreeSet<_> = unreachable.into_iter().map(|shard| shard.region).collect();
    regions.remove("");
    regions
        .extend(members.iter().map(|member| member.metadata.region.clone()).filter(|name| !name.is_empty()));
    (!reasons.is_empty()).then(|| Partial {
        missing_regions: regions.into_iter().collect(),
        message: format!("partial result: {}", reasons.join(", and ")),
    })
}

/// A clause that names the nodes whose rows this node's queries cannot see, if there are any.
pub(crate) fn describe_unrelated(view: &View, topology: &Topology) -> Option<String> {
    describe(&unrelated(view, topology))
}

/// The nodes that write to a store which this node's queries do not read. Dead nodes count, because they may
/// only be cut off.
fn unrelated<'a>(view: &'a View, topology: &Topology) -> Vec<&'a Member> {
    let is_unrelated = |member: &&Member| {
        let (store, shard) = (&member.metadata.store, member.metadata.shard());
        !(member.node_id == view.own || store.is_empty() || topology.accounts_for(&shard, store))
    };
    view.live().chain(view.dead()).filter(is_unrelated).collect()
}

fn describe_missing(topology: &Topology, shard @ Shard { region, number }: &Shard) -> String {
    let name = if topology.shards().iter().any(|other| other.region == *region && !other.is_first()) {
        format!("shard {number} of region {region}")
    } else if region.is_empty() {
        "the store".to_owned()
    } else {
        format!("the store of region {region}")
    };
    let servers = topology.statuses();
    if servers
        .iter()
        .any(|it| it.shard == *shard && matches!(it.condition, Condition::Behind(_) | Condition::Empty))
    {
        format!("{name} has no complete server that responds")
    } else if servers.iter().any(|it| it.shard == *shard && matches!(it.condition, Condition::Complete)) {
        format!("{name} is unreachable, or has not been upgraded yet")
    } else {
        format!("{name} is unreachable")
    }
}

fn describe(members: &[&Member]) -> Option<String> {
    let name = &members.first()?.metadata.name;
    let others = if members.len() > 1 { format!(" and {} more", members.len() - 1) } else { String::new() };
    Some(format!("the rows of node {name}{others} are in an unrelated store"))
}

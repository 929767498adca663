//! Node draining: computes what would move and whether that is safe, then waits for the agents to leave.
//!
//! Planning does no I/O: it compares placement with and without the node. Shutdown by signal skips the safety
//! check, since the sender has already made that decision.

use std::{collections::BTreeMap, time::Duration};

use metaflow_actors::metadata::dictionary::NodeId;
use metaflow_actors::metadata::placement::{self, PartitionId, Placement, ShardId};
use metaflow_api::cluster::{DrainPlan, Move};
use tokio::time::Instant;

use crate::cluster::membership::{Member, Membership, State, View};

/// How often to check the number of remaining agents.
const POLL_INTERVAL: Duration = Duration::from_millis(50);

/// Planning input that is only available locally.
#[derive(Debug, Clone, Copy)]
pub(crate) struct LocalStatus {
    pub(crate) agents: u64,
    pub(crate) wal_bytes: u64,
    pub(crate) wal_batches: u64,
    pub(crate) store_reachable: bool,
}

/// Computes the effects of draining the node that owns `view`. Takes a few milliseconds, since placement is
/// computed twice.
pub(crate) fn plan(view: &View, status: LocalStatus) -> DrainPlan {
    let LocalStatus { agents, wal_bytes, wal_batches, .. } = status;
    let name = view.member(view.own).map(|own| own.metadata.name.clone()).unwrap_or_default();
    DrainPlan {
        node_id: view.own,
        name,
        agents,
        wal_bytes,
        wal_batches,
        moves: moves(view),
        risks: risks(view, status),
        notes: notes(view),
    }
}

/// The plan for a node that has already left: empty except for a note.
pub(crate) fn plan_for_departed(member: &Member) -> DrainPlan {
    let (node_id, name) = (member.node_id, member.metadata.name.clone());
    DrainPlan { node_id, name, notes: vec!["it has already left".to_owned()], ..DrainPlan::default() }
}

/// Members that would continue to serve.
fn others_ready(view: &View) -> Vec<&Member> {
    view.live().filter(|member| member.node_id != view.own && member.metadata.state == State::Ready).collect()
}

fn is_last_in_region(view: &View) -> bool {
    let region = view.member(view.own).map(|own| &own.metadata.region);
    others_ready(view).iter().all(|other| Some(&other.metadata.region) != region)
}

fn risks(view: &View, status: LocalStatus) -> Vec<String> {
    let mut risks = Vec::new();
    let others = others_ready(view);
    let region = view.member(view.own).map(|own| own.metadata.region.as_str()).unwrap_or_default();
    match others.as_slice() {
        [] => risks.push("it is the last ready node: its agents would have no node to connect to".to_owned()),
        [one] => risks.push(format!(
            "only node {} would remain ready: its dictionary partitions would have no replica",
            one.metadata.name
        )),
        _ => {}
    }
    if !others.is_empty() && is_last_in_region(view) {
        risks.push(format!(
            "it is the last ready node in region {region:?}: its agents would spool their rows, or fail over \
             if they set region_failover"
        ));
    }
    if !status.store_reachable {
        risks.push(format!(
            "ClickHouse is not responding: {} batches would remain in the node's WAL",
            status.wal_batches
        ));
    }
    risks
}

fn notes(view: &View) -> Vec<String> {
    let mut notes = Vec::new();
    if view.member(view.own).is_some_and(|own| own.metadata.state == State::Draining) {
        notes.push("it is already draining".to_owned());
    }
    if others_ready(view).len() == 2 {
        notes.push(
            "two nodes would remain: the dictionary would have one replica until another node joins"
                .to_owned(),
        );
    }
    notes
}

fn moves(view: &View) -> Vec<Move> {
    let Some(own) = NodeId::new(view.own) else { return vec![] };
    let before = view.placement();
    let mut after = before.clone();
    for member in after.members.iter_mut().filter(|member| member.node_id == own) {
        member.state = placement::State::Draining;
    }
    let (before, after) = (Placement::new(&before), Placement::new(&after));
    let mut moves: BTreeMap<NodeId, Move> = BTreeMap::new();
    let mut give = |node: NodeId, add: fn(&mut Move)| {
        let name = view.member(node.get()).map(|member| member.metadata.name.clone()).unwrap_or_default();
        let none = || Move { node_id: node.get(), name, shards: 0, partitions: 0, copies: 0 };
        add(moves.entry(node).or_insert_with(none));
    };
    for region in before.regions() {
        for shard in ShardId::all().filter(|shard| before.servers(region, *shard).primary() == Some(own)) {
            if let Some(node) = after.servers(region, shard).primary()
                && after.region_of(node) == Some(region)
            {
                give(node, |gets| gets.shards += 1);
            }
        }
    }
    let region = view.member(view.own).map_or("", |member| &member.metadata.region);
    for partition in PartitionId::all() {
        let (had, has) = (before.owners(region, partition), after.owners(region, partition));
        if had.owner() == Some(own)
            && let Some(node) = has.owner()
        {
            give(node, |gets| gets.partitions += 1);
        }
        for node in has.iter().filter(|node| had.iter().all(|holder| holder != *node)) {
            give(node, |gets| gets.copies += 1);
        }
    }
    moves.into_values().collect()
}

/// Waits up to `timeout` for all agents to disconnect. Agents move on their own once notified. Returns
/// immediately if there is no other ready node in the region to move to.
pub(crate) async fn wait_for_agents_to_leave(
    connected: impl Fn() -> u64,
    membership: &Membership,
    timeout: Duration,
) {
    if is_last_in_region(&membership.view().borrow()) {
        return;
    }
    let deadline = Instant::now() + timeout;
    loop {
        let left = connected();
        if left == 0 {
            return tracing::info!("all agents have moved to other nodes");
        }
        if Instant::now() >= deadline {
            return tracing::warn!(
                left,
                "some agents did not move in time: disconnecting them so that they fail over to another node"
            );
        }
        tokio::time::sleep(POLL_INTERVAL).await;
    }
}

#[cfg(test)]
mod tests {
    use std::net::SocketAddr;

    use super::*;
    use crate::cluster::membership::NodeMetadata;

    /// Node 1's view of nodes 1 to `size`, all ready and in different zones.
    fn view(size: u16, change: impl Fn(&mut Member)) -> View {
        let members = (1..=size).map(|node_id| {
            let metadata = NodeMetadata {
                name: format!("n{node_id}"),
                zone: format!("z{node_id}"),
                state: State::Ready,
                eligible: true,
                ..NodeMetadata::default()
            };
            let mut member = Member {
                node_id,
                gossip: SocketAddr::from(([127, 0, 0, 1], node_id)),
                generation: 1,
                metadata,
                live: true,
                ready_since: None,
                flaps: 0,
                skew_ms: None,
                before_restart: vec![],
            };
            change(&mut member);
            member
        });
        View { cluster: "test".to_owned(), own: 1, members: members.collect(), duplicates: vec![] }
    }

    const HEALTHY: LocalStatus =
        LocalStatus { agents: 7, wal_bytes: 0, wal_batches: 0, store_reachable: true };

    #[test]
    fn shards_and_partitions_move_to_other_nodes() {
        let plan = plan(&view(4, |_| {}), HEALTHY);
        let sum = |what: fn(&Move) -> usize| plan.moves.iter().map(what).sum::<usize>();
        assert_eq!(plan.moves.iter().map(|to| to.node_id).collect::<Vec<_>>(), [2, 3, 4]);
        let share = usize::from(placement::SHARDS) / 4;
        assert!((share * 9 / 10..=share * 11 / 10).contains(&sum(|to| to.shards)), "{plan:?}");
        let owned = usize::from(placement::PARTITIONS) / 4;
        assert!((owned * 9 / 10..=owned * 11 / 10).contains(&sum(|to| to.partitions)), "{plan:?}");
        // Each partition is on three of the four nodes, so every partition on this node gets a new replica.
        assert!(sum(|to| to.copies) >= owned * 2, "{plan:?}");
        assert_eq!((plan.risks.len(), plan.notes.len(), plan.agents), (0, 0, 7));
    }

    #[test]
    fn risks_are_reported() {
        let check = |view: &View, status: LocalStatus, parts: &[&str]| {
            let risks = plan(view, status).risks;
            assert_eq!(risks.len(), parts.len(), "{risks:?}");
            for (risk, part) in risks.iter().zip(parts) {
                assert!(risk.contains(part), "{risk}");
            }
        };
        check(&view(3, |_| {}), HEALTHY, &[]);
        check(&view(1, |_| {}), HEALTHY, &["last ready node"]);
        check(&view(2, |_| {}), HEALTHY, &["only node n2"]);
        let one_is_dead = view(3, |member| member.live = member.node_id != 3);
        check(&one_is_dead, HEALTHY, &["only node n2"]);
        let one_drains = view(3, |member| {
            if member.node_id == 2 {
                member.metadata.state = State::Draining;
            }
        });
        check(&one_drains, HEALTHY, &["only node n3"]);
        let regions = view(3, |member| member.metadata.region = format!("r{}", member.node_id.min(2)));
        check(&regions, HEALTHY, &["region \"r1\""]);
        assert!(plan(&regions, HEALTHY).moves.iter().all(|to| to.shards == 0), "agents stay in their region");
        let stuck = LocalStatus { store_reachable: false, wal_batches: 12, ..HEALTHY };
        check(&view(3, |_| {}), stuck, &["12 batches"]);
    }
}

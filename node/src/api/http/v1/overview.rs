//! The cluster overview: each node's own status, combined with what placement and gossip know about it.

use std::{
    collections::{BTreeMap, HashMap},
    sync::Arc,
    time::Duration,
};

use axum::{extract::State, http::StatusCode, response::Response};
use futures::future::join_all;
use metaflow_actors::metadata::dictionary::NodeId;
use metaflow_actors::store::PING_TIMEOUT;
use metaflow_api::cluster::{MemberState, NodeSummary, Overview, Status};
use metaflow_api::endpoints::STATUS;

use super::cluster::get_from_member;
use crate::api::http::api::json;
use crate::cluster::client::ClusterClient;
use crate::cluster::membership::{Member, View};
use crate::cluster::placement::PlacementSnapshot;
use crate::inspect::Inspector;

/// Timeout for a node's status. Slower nodes are shown with gossip data only. A healthy node may
/// first wait for a store that hangs.
const STATUS_TIMEOUT: Duration = PING_TIMEOUT.saturating_add(Duration::from_secs(3));
/// Tolerated clock skew. Gossip latency looks like a lagging clock.
const SKEW_MS_MAX: i64 = 2_000;

pub(crate) async fn overview(
    State(cluster): State<ClusterClient>,
    State(inspector): State<Arc<Inspector>>,
) -> Response {
    let view = cluster.view();
    let responses = join_all(view.members.iter().map(|member| status_of(&cluster, &inspector, member)));
    let (responses, silent_agents) = tokio::join!(responses, inspector.silent_agents());
    let mut problems: BTreeMap<String, Vec<&str>> = BTreeMap::new();
    problems.extend(silent_agents.map(|problem| (problem, vec![])));
    let mut nodes = Vec::new();
    for (member, response) in view.members.iter().zip(responses) {
        let name = member.metadata.name.as_str();
        let own = match response {
            Ok(own) => Some(own),
            // The live nodes already report that it is dead.
            Err(_) if !member.live => None,
            Err(error) => {
                problems.entry(error).or_default();
                None
            }
        };
        for problem in own.iter().flat_map(|own| &own.problems) {
            problems.entry(problem.clone()).or_default().push(name);
        }
        if let Some(skew) = member.skew_ms.filter(|skew| member.live && skew.abs() > SKEW_MS_MAX) {
            let direction = if skew > 0 { "ahead of" } else { "behind" };
            let seconds = skew.unsigned_abs() as f64 / 1e3;
            problems.insert(
                format!("the clock of {name} is {seconds:.1} s {direction} that of the queried node"),
                vec![],
            );
        }
        nodes.push(node(member, own));
    }
    if let Some(peers) = cluster.peers.get() {
        fill_expected_agents(&mut nodes, &view, &peers.placement());
    }
    let overview = Overview {
        cluster: view.cluster.clone(),
        node_id: view.own,
        nodes_ready: nodes.iter().filter(|node| node.state == MemberState::Ready).count(),
        agents: nodes.iter().map(|node| node.agents).sum(),
        max_over_mean: max_over_mean(&nodes),
        problems: problems.into_iter().map(|(problem, by)| format_problem(problem, &by)).collect(),
        nodes,
    };
    json(StatusCode::OK, &overview)
}

/// Formats a problem with the nodes that report it.
fn format_problem(problem: String, by: &[&str]) -> String {
    if by.is_empty() { problem } else { format!("{}: {problem}", by.join(", ")) }
}

async fn status_of(
    cluster: &ClusterClient,
    inspector: &Inspector,
    member: &Member,
) -> Result<Status, String> {
    if member.node_id != cluster.own_id() {
        return get_from_member(cluster, member, STATUS.path, STATUS_TIMEOUT).await;
    }
    Ok(inspector.status().await)
}

fn node(member: &Member, own: Option<Status>) -> NodeSummary {
    let metadata = &member.metadata;
    NodeSummary {
        node_id: member.node_id,
        name: metadata.name.clone(),
        state: member.state(),
        zone: metadata.zone.clone(),
        region: metadata.region.clone(),
        weight: metadata.weight,
        version: metadata.version.clone(),
        // A dead node's last gossiped count is stale.
        agents: if member.live {
            own.as_ref().map_or(metadata.load.agents, |own| own.counts.agents)
        } else {
            0
        },
        agents_expected: None,
        wal_bytes: own.as_ref().map_or(metadata.load.wal_bytes, |own| own.wal_bytes),
        store_lag_ms: metadata.load.store_lag_ms,
        skew_ms: member.skew_ms,
        status: own,
    }
}

/// Fills in the number of agents that placement assigns to each node.
fn fill_expected_agents(nodes: &mut [NodeSummary], view: &View, placement: &PlacementSnapshot) {
    let mut by_region: HashMap<String, u64> = HashMap::new();
    for node in nodes.iter() {
        *by_region.entry(node.region.clone()).or_default() += node.agents;
    }
    let Some(expected) = placement.expected_agents(&by_region) else {
        let alone = nodes.iter_mut().find(|node| node.node_id == view.own);
        return alone.into_iter().for_each(|own| own.agents_expected = Some(own.agents as f64));
    };
    for node in nodes {
        let share = NodeId::new(node.node_id).and_then(|node| expected.get(&node));
        node.agents_expected = Some(share.copied().unwrap_or(0.0));
    }
}

fn max_over_mean(nodes: &[NodeSummary]) -> Option<f64> {
    let ready = || nodes.iter().filter(|node| node.state == MemberState::Ready);
    let agents: u64 = ready().map(|node| node.agents).sum();
    let weight: f64 = ready().map(|node| f64::from(node.weight)).sum();
    let mean = agents as f64 / weight;
    let most = ready().map(|node| node.agents as f64 / f64::from(node.weight)).fold(0.0, f64::max);
    (mean > 0.0).then(|| most / mean)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn node(node_id: u16, state: MemberState, weight: u8, agents: u64) -> NodeSummary {
        NodeSummary { node_id, state, weight, agents, ..NodeSummary::default() }
    }

    #[test]
    fn max_over_mean_is_weighted() {
        let nodes = [
            node(1, MemberState::Ready, 1, 120),
            node(2, MemberState::Ready, 2, 180),
            node(3, MemberState::Draining, 1, 1000),
        ];
        assert_eq!(max_over_mean(&nodes), Some(1.2));
        assert_eq!(max_over_mean(&nodes[2..]), None);
        assert_eq!(max_over_mean(&[node(1, MemberState::Ready, 1, 0)]), None);
    }

    #[test]
    fn shared_problem_is_listed_once() {
        assert_eq!(format_problem("node 3 is dead".to_owned(), &["n1", "n2"]), "n1, n2: node 3 is dead");
        assert_eq!(format_problem("it".to_owned(), &[]), "it");
    }
}

//! Recomputes and publishes the placement when the cluster changes: which node serves which agents, which
//! owns which dictionary partitions, and at what address.
//!
//! The cluster view changes with every gossip message, but the placement only changes with its members. A
//! standalone node does not redirect its agents.

use std::{
    collections::{BTreeSet, HashMap},
    net::SocketAddr,
    sync::Arc,
};

use metaflow_actors::metadata::dictionary::{Dictionary, NodeId};
use metaflow_actors::metadata::placement::{self, Owners, PartitionId, Placement, shard_of};
use tokio::{sync::watch, task::JoinHandle};

use crate::cluster::membership::View;

/// The placement for one view of the cluster.
#[derive(Debug, Default)]
pub(crate) struct PlacementSnapshot {
    /// `None` if the node is standalone.
    placement: Option<Placement>,
    /// Each node's gRPC address, as used by agents.
    grpc: HashMap<NodeId, SocketAddr>,
    /// This node's region.
    region: String,
    /// The nodes in other regions.
    foreign: BTreeSet<NodeId>,
}

/// A subscription to the current placement.
pub(crate) type PlacementWatch = watch::Receiver<Arc<PlacementSnapshot>>;

#[cfg(test)]
impl PlacementSnapshot {
    /// Builds a test placement of ready nodes without zones at these addresses.
    pub(crate) fn of(nodes: &[(NodeId, SocketAddr)]) -> Self {
        let member = |node_id| placement::Member {
            node_id,
            state: placement::State::Ready,
            eligible: true,
            region: String::new(),
            zone: String::new(),
            weight: 1,
        };
        let members = nodes.iter().map(|(node, _)| member(*node)).collect();
        let grpc = nodes.iter().copied().collect();
        let placement = placement::View { members };
        PlacementInputs { placement, grpc, region: String::new(), own_id_is_shared: false }.snapshot()
    }
}

impl PlacementSnapshot {
    /// An agent's servers in order of preference. If empty, the agent uses its configured ones. `region` may
    /// be empty.
    pub(crate) fn servers(&self, agent_id: u32, region: &str) -> Vec<String> {
        let Some(placement) = &self.placement else { return vec![] };
        let region = if region.is_empty() { &self.region } else { region };
        let servers = placement.servers(region, shard_of(agent_id));
        servers.iter().filter_map(|node| self.grpc.get(&node)).map(SocketAddr::to_string).collect()
    }
}

impl PlacementSnapshot {
    /// The nodes that hold a partition of this region's dictionary. Empty if the node is standalone.
    pub(crate) fn owners(&self, partition: PartitionId) -> Owners {
        self.placement.as_ref().map(|placement| placement.owners(&self.region, partition)).unwrap_or_default()
    }

    /// Whether a node is alive and in this node's region.
    pub(crate) fn is_in_region(&self, node: NodeId) -> bool {
        self.grpc.contains_key(&node) && !self.foreign.contains(&node)
    }

    pub(crate) fn address(&self, node: NodeId) -> Option<SocketAddr> {
        self.grpc.get(&node).copied()
    }

    /// The placement of agents and dictionary partitions, or `None` if the node is standalone.
    pub(crate) fn placement(&self) -> Option<&Placement> {
        self.placement.as_ref()
    }

    /// This node's region.
    pub(crate) fn region(&self) -> &str {
        &self.region
    }

    /// The IDs and addresses of all nodes with a gRPC address.
    pub(crate) fn nodes(&self) -> impl Iterator<Item = (NodeId, SocketAddr)> {
        let mut nodes: Vec<_> = self.grpc.iter().map(|(node, address)| (*node, *address)).collect();
        nodes.sort_unstable();
        nodes.into_iter()
    }

    /// The expected number of agents per node, given the number in each region. `None` if the node is
    /// standalone.
    pub(crate) fn expected_agents(&self, by_region: &HashMap<String, u64>) -> Option<HashMap<NodeId, f64>> {
        let placement = self.placement.as_ref()?;
        let mut expected: HashMap<NodeId, f64> = HashMap::new();
        for (region, agents) in by_region {
            for load in placement.shard_loads(region) {
                let share = f64::from(load.first) / f64::from(placement::SHARDS);
                *expected.entry(load.node_id).or_default() += *agents as f64 * share;
            }
        }
        Some(expected)
    }
}

/// The parts of a view that the placement depends on.
#[derive(Debug, Clone, PartialEq, Eq)]
struct PlacementInputs {
    placement: placement::View,
    grpc: HashMap<NodeId, SocketAddr>,
    region: String,
    own_id_is_shared: bool,
}

impl PlacementInputs {
    fn of(view: &View) -> Self {
        let grpc = view
            .live()
            .filter_map(|member| Some((NodeId::new(member.node_id)?, member.metadata.grpc?)))
            .collect();
        let region = view.member(view.own).map(|own| own.metadata.region.clone()).unwrap_or_default();
        let own_id_is_shared = view.own_id_is_shared();
        Self { placement: view.placement(), grpc, region, own_id_is_shared }
    }

    fn snapshot(self) -> PlacementSnapshot {
        let Self { placement, grpc, region, own_id_is_shared: _ } = self;
        let foreign = placement.members.iter().filter(|member| member.region != region);
        let foreign = foreign.map(|member| member.node_id).collect();
        let placement = (placement.members.len() > 1).then(|| Placement::new(&placement));
        PlacementSnapshot { placement, grpc, region, foreign }
    }
}

/// Tracks the view until membership ends or the task is aborted.
pub(crate) fn follow(
    mut views: watch::Receiver<Arc<View>>,
    dictionary: Dictionary,
) -> (PlacementWatch, JoinHandle<()>) {
    let (sender, placements) = watch::channel(Arc::<PlacementSnapshot>::default());
    let task = tokio::spawn(async move {
        let mut known = None;
        loop {
            let inputs = PlacementInputs::of(&views.borrow_and_update());
            if known.as_ref() != Some(&inputs) {
                dictionary.suspend(inputs.own_id_is_shared);
                known = Some(inputs.clone());
                match tokio::task::spawn_blocking(|| inputs.snapshot()).await {
                    Ok(snapshot) => {
                        sender.send_replace(Arc::new(snapshot));
                    }
                    Err(error) => {
                        tracing::error!(%error, "failed to compute placement: agents stay where they are")
                    }
                }
            }
            if views.changed().await.is_err() {
                return;
            }
        }
    });
    (placements, task)
}

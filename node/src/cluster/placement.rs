//! Recomputes and publishes the placement when the cluster changes: which node serves which agents, which
//! owns which dictionary partitions, and at what address.
//!
//! The cluster view changes with every gossip message, but the placement only changes with its members. A
//! standalone node does not redirect its agents.

use std::{
    collections::{BTreeMap, BTreeSet, HashMap},
    net::SocketAddr,
    sync::Arc,
};

use metaflow_actors::metadata::dictionary::{Dictionary, NodeId};
use metaflow_actors::metadata::placement::{self, Owners, PartitionId, Placement, shard_of};
use metaflow_actors::store::regions::Shard;
use metaflow_wire::{ForeignServer, Servers};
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
    /// The number of the store shard that this node writes to.
    store_shard: u32,
    /// The ready nodes of each store shard, sorted by ID.
    writers: BTreeMap<Shard, Vec<NodeId>>,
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
        PlacementInputs {
            placement,
            grpc,
            region: String::new(),
            store_shards: HashMap::new(),
            own_id_is_shared: false,
        }
        .snapshot(0)
    }
}

impl PlacementSnapshot {
    /// An agent's servers in its own region and in the others, in order of preference. If there are none, the
    /// agent uses its configured ones. `region` may be empty.
    pub(crate) fn servers(&self, agent_id: u32, region: &str) -> Servers {
        let mut lists = Servers::default();
        let Some(placement) = &self.placement else { return lists };
        let region = if region.is_empty() { &self.region } else { region };
        let (home, shard) = (placement.serving_region(region).unwrap_or(region), shard_of(agent_id));
        // Two nodes for each region, so that a single failure does not hide it.
        let elsewhere = placement.regions().filter(|other| *other != home);
        let elsewhere = elsewhere.flat_map(|other| {
            let servers = placement.servers(other, shard);
            servers.primary().into_iter().chain(servers.fallbacks().take(1))
        });
        let (own, others): (Vec<_>, Vec<_>) =
            placement.servers(home, shard).iter().partition(|node| placement.region_of(*node) == Some(home));
        lists.servers.extend(own.iter().filter_map(|node| Some(self.grpc.get(node)?.to_string())));
        // Likewise for each store shard, also at home, because a batch is resent only to its shard.
        let is_sharded = self.writers.keys().any(|it| !it.is_first());
        let writers = self.writers.values().filter(|_| is_sharded);
        let writers =
            writers.flat_map(|nodes| [0, 1].map(|next| nodes[(shard.index() + next) % nodes.len()]));
        for node in others.into_iter().chain(elsewhere).chain(writers) {
            let store = self.writers.iter().find(|(_, nodes)| nodes.contains(&node));
            let (Some(address), Some((store, _))) = (self.grpc.get(&node), store) else { continue };
            let address = address.to_string();
            if lists.foreign_servers.iter().all(|known| known.address != address) {
                let Shard { region, number: store_shard } = store.clone();
                lists.foreign_servers.push(ForeignServer { address, region, store_shard });
            }
        }
        lists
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

    pub(crate) fn store_shard(&self) -> u32 {
        self.store_shard
    }

    /// The node that runs a periodic job on this node's store shard. Its nodes take turns.
    pub(crate) fn job_owner(&self, turn: u32) -> Option<NodeId> {
        let nodes = self.writers.get(&Shard { region: self.region.clone(), number: self.store_shard })?;
        Some(nodes[turn as usize % nodes.len()])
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
    store_shards: HashMap<u16, u32>,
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
        let store_shards = view.live().map(|it| (it.node_id, it.metadata.store_shard)).collect();
        Self { placement: view.placement(), grpc, region, store_shards, own_id_is_shared }
    }

    fn snapshot(self, store_shard: u32) -> PlacementSnapshot {
        let Self { placement, grpc, region, store_shards, own_id_is_shared: _ } = self;
        let mut writers = BTreeMap::<Shard, Vec<NodeId>>::new();
        for member in placement.members.iter().filter(|it| it.state == placement::State::Ready) {
            let number = store_shards.get(&member.node_id.get()).copied().unwrap_or(0);
            writers.entry(Shard { region: member.region.clone(), number }).or_default().push(member.node_id);
        }
        writers.values_mut().for_each(|nodes| nodes.sort_unstable());
        let foreign = placement.members.iter().filter(|member| member.region != region);
        let foreign = foreign.map(|member| member.node_id).collect();
        let placement = (placement.members.len() > 1).then(|| Placement::new(&placement));
        PlacementSnapshot { placement, grpc, region, foreign, store_shard, writers }
    }
}

/// Tracks the view until membership ends or the task is aborted.
pub(crate) fn follow(
    mut views: watch::Receiver<Arc<View>>,
    store_shard: u32,
    dictionary: Dictionary,
) -> (PlacementWatch, JoinHandle<()>) {
    // Agents rely on the region and the store shard from their first connection on.
    let region = PlacementInputs::of(&views.borrow()).region;
    let (sender, placements) =
        watch::channel(Arc::new(PlacementSnapshot { region, store_shard, ..Default::default() }));
    let task = tokio::spawn(async move {
        let mut known = None;
        loop {
            let inputs = PlacementInputs::of(&views.borrow_and_update());
            if known.as_ref() != Some(&inputs) {
                dictionary.suspend(inputs.own_id_is_shared);
                known = Some(inputs.clone());
                match tokio::task::spawn_blocking(move || inputs.snapshot(store_shard)).await {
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

#[cfg(test)]
mod tests {
    use super::*;

    /// Checks the nodes, by number, that an agent of `region` gets from node 1. `regions` are those of nodes
    /// 1, 2, and so on.
    #[track_caller]
    fn check(regions: &[&str], region: &str, own: &[u16], foreign: &[u16]) {
        let node = |number| NodeId::new(number).unwrap();
        let members = (1..).zip(regions).map(|(number, region)| placement::Member {
            node_id: node(number),
            state: placement::State::Ready,
            eligible: true,
            region: (*region).to_owned(),
            zone: String::new(),
            weight: 1,
        });
        let inputs = PlacementInputs {
            placement: placement::View { members: members.collect() },
            grpc: (1..9).map(|number| (node(number), SocketAddr::from(([10, 0, 0, 1], number)))).collect(),
            region: regions[0].to_owned(),
            store_shards: HashMap::new(),
            own_id_is_shared: false,
        };
        let Servers { servers, foreign_servers } = inputs.snapshot(0).servers(7, region);
        let numbers = |addresses: Vec<String>| {
            let mut numbers: Vec<_> =
                addresses.iter().map(|it| it.parse::<SocketAddr>().unwrap().port()).collect();
            numbers.sort_unstable();
            numbers
        };
        assert_eq!(numbers(servers), own);
        assert_eq!(numbers(foreign_servers.into_iter().map(|it| it.address).collect()), foreign);
    }

    #[test]
    fn agents_are_assigned_only_to_nodes_of_their_region() {
        let regions = ["eu", "eu", "us", "asia"];
        check(&regions, "us", &[3], &[1, 2, 4]);
        check(&regions, "", &[1, 2], &[3, 4]);
        check(&regions, "typo", &[], &[1, 2, 3, 4]);
        check(&["", ""], "eu", &[1, 2], &[]);
    }
}

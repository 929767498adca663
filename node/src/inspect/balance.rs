//! Reports how evenly the load is distributed, and what would move if a node left or joined. It only computes
//! placements and changes nothing.

use std::sync::Arc;

use metaflow_actors::metadata::dictionary::NodeId;
use metaflow_actors::metadata::placement::view::WEIGHT_MAX;
use metaflow_actors::metadata::placement::{
    Load, Member, PARTITIONS, PartitionId, Placement, SHARDS, ShardId, State, View,
};
use metaflow_api::placement::{Balance, BalanceParams, Distribution, Moves, NodeLoad, PlacementState};

use super::{InspectError, InspectResult};
use crate::cluster::membership;

/// The change to simulate.
#[derive(Debug, Clone, PartialEq, Eq)]
enum Change {
    None,
    /// Remove these nodes.
    Without(Vec<NodeId>),
    /// Add a node.
    With {
        weight: u8,
        region: String,
        zone: String,
    },
}

/// The current distribution and the one after a simulated change. The `without` argument removes nodes (by
/// name or ID). `with` adds a node of that weight in the given `zone` and `region`, which default to those of
/// the serving node.
pub(crate) async fn balance(view: Arc<membership::View>, params: BalanceParams) -> InspectResult<Balance> {
    let change = change(&view, params)?;
    let work = move || {
        let now = view.placement();
        let placement = Placement::new(&now);
        let spread = spread(&view, &now, &placement);
        if change == Change::None {
            return Balance { now: spread, then: None, moves: None };
        }
        let then = changed(&now, &change);
        let next = Placement::new(&then);
        let moves = moves(&now, &placement, &then, &next, &spread);
        let then = self::spread(&view, &then, &next);
        Balance { now: spread, then: Some(then), moves: Some(moves) }
    };
    // This takes a few milliseconds per region, and longer with many nodes.
    tokio::task::spawn_blocking(work).await.map_err(|error| InspectError::Unavailable(error.to_string()))
}

fn change(view: &membership::View, params: BalanceParams) -> Result<Change, InspectError> {
    let BalanceParams { without, with, region, zone } = params;
    let [without, region] = [without, region].map(|text| text.filter(|text| !text.is_empty()));
    match (without, with) {
        (Some(_), Some(_)) => Err(InspectError::Invalid("use either without or with, not both".to_owned())),
        (None, None) => Ok(Change::None),
        (None, Some(weight)) => {
            if !(1..=WEIGHT_MAX).contains(&weight) {
                return Err(InspectError::Invalid(format!(
                    "with = {weight}: the weight must be 1 to {WEIGHT_MAX}"
                )));
            }
            let own_region = || view.member(view.own).map_or("", |own| &own.metadata.region);
            Ok(Change::With {
                weight,
                region: region.as_deref().unwrap_or_else(own_region).to_owned(),
                zone: zone.unwrap_or_default(),
            })
        }
        (Some(names), None) => {
            let find = |name: &str| {
                let is_it = |member: &&membership::Member| {
                    member.metadata.name == name || member.node_id.to_string() == name
                };
                view.members
                    .iter()
                    .find(is_it)
                    .and_then(|member| NodeId::new(member.node_id))
                    .ok_or_else(|| InspectError::Invalid(format!("unknown node {name:?}")))
            };
            Ok(Change::Without(names.split(',').map(|name| find(name.trim())).collect::<Result<_, _>>()?))
        }
    }
}

fn changed(view: &View, change: &Change) -> View {
    let mut members = view.members.clone();
    match change {
        Change::None => {}
        Change::Without(nodes) => members.retain(|member| !nodes.contains(&member.node_id)),
        Change::With { weight, region, zone } => {
            let is_free = |node: &NodeId| members.iter().all(|member| member.node_id != *node);
            let free = (1..=NodeId::MAX).filter_map(NodeId::new).find(is_free);
            // If all nodes have only just started, none is held back, so the new node must not be either.
            let eligible = members.is_empty() || members.iter().any(|member| member.eligible);
            members.extend(free.map(|node_id| Member {
                node_id,
                state: State::Ready,
                eligible,
                region: region.clone(),
                zone: zone.clone(),
                weight: *weight,
            }));
        }
    }
    View { members }
}

fn spread(view: &membership::View, placed: &View, placement: &Placement) -> Distribution {
    let of = |loads: &[Load], node: NodeId| loads.iter().find(|load| load.node_id == node).copied();
    let agents_of = |node: NodeId| view.member(node.get()).map_or(0, |member| member.metadata.load.agents);
    let agents_all: u64 = placed.members.iter().map(|member| agents_of(member.node_id)).sum();
    let weight_all: f64 = working(placed, placement).map(|member| f64::from(member.weight)).sum();
    let nodes: Vec<NodeLoad> = placed
        .members
        .iter()
        .map(|member| {
            let load = of(placement.shard_loads(&member.region), member.node_id);
            let near = working(placed, placement).filter(|other| other.region == member.region);
            let weight: f64 = near.map(|other| f64::from(other.weight)).sum();
            let is_working = load.is_some();
            let part = |of: f64| if is_working && of > 0.0 { f64::from(member.weight) / of } else { 0.0 };
            let name = view
                .member(member.node_id.get())
                .map_or_else(|| "(new)".to_owned(), |known| known.metadata.name.clone());
            NodeLoad {
                node_id: member.node_id.get(),
                name,
                region: member.region.clone(),
                zone: member.zone.clone(),
                weight: member.weight,
                state: match member.state {
                    State::Starting => PlacementState::Starting,
                    State::Ready if is_working => PlacementState::Ready,
                    State::Ready => PlacementState::HeldBack,
                    State::Draining => PlacementState::Draining,
                    State::Drained => PlacementState::Drained,
                },
                shards: load.map_or(0, |load| load.first),
                bound: load.map_or(0, |load| load.capacity),
                share: load.map_or(0.0, |load| f64::from(load.first) / f64::from(SHARDS)),
                expected_share: part(weight),
                partitions: of(placement.partition_loads(&member.region), member.node_id)
                    .map_or(0, |load| load.first),
                agents: agents_of(member.node_id),
                agents_expected: agents_all as f64 * part(weight_all),
            }
        })
        .collect();
    let ratio = |figure: fn(&NodeLoad) -> f64, mean: fn(&NodeLoad) -> f64| {
        let working = nodes.iter().filter(|node| mean(node) > 0.0);
        working.map(|node| figure(node) / mean(node)).fold(0.0, f64::max)
    };
    let owned: f64 = nodes.iter().map(|node| f64::from(node.partitions)).sum();
    let partitions_max_to_mean = nodes
        .iter()
        .filter(|node| node.expected_share > 0.0)
        .map(|node| f64::from(node.partitions) / (owned * f64::from(node.weight) / weight_all).max(1.0))
        .fold(0.0, f64::max);
    Distribution {
        shards_max_to_mean: ratio(|node| node.share, |node| node.expected_share),
        partitions_max_to_mean,
        agents_max_to_mean: (agents_all > 0)
            .then(|| ratio(|node| node.agents as f64, |node| node.agents_expected)),
        nodes,
    }
}

/// The members that are assigned load.
fn working<'a>(view: &'a View, placement: &'a Placement) -> impl Iterator<Item = &'a Member> {
    view.members.iter().filter(|member| {
        placement.shard_loads(&member.region).iter().any(|load| load.node_id == member.node_id)
    })
}

fn moves(view: &View, now: &Placement, then_view: &View, then: &Placement, spread: &Distribution) -> Moves {
    let regions: Vec<&str> = now.regions().collect();
    let moved_of = |region: &str| {
        let differs =
            |shard: &ShardId| now.servers(region, *shard).primary() != then.servers(region, *shard).primary();
        ShardId::all().filter(differs).count() as u64
    };
    let moved: Vec<u64> = regions.iter().map(|region| moved_of(region)).collect();
    let agents = regions.iter().zip(&moved).map(|(region, moved)| {
        let there = spread.nodes.iter().filter(|node| node.region == *region);
        let agents: u64 = there.map(|node| node.agents).sum();
        agents as f64 * *moved as f64 / f64::from(SHARDS)
    });
    let shards_of = regions.len() as u64 * u64::from(SHARDS);
    let shards: u64 = moved.iter().sum();
    // A leaving node gives up all its load, and a joining node takes its weight's share.
    let weight = |view: &View| -> f64 { view.members.iter().map(|member| f64::from(member.weight)).sum() };
    let (before, after) = (weight(view), weight(then_view));
    let largest = before.max(after);
    let share_min = if largest > 0.0 { (before - after).abs() / largest } else { 0.0 };
    let partitions = now.regions().flat_map(|region| PartitionId::all().map(move |id| (region, id)));
    let partitions = partitions
        .filter(|(region, id)| now.owners(region, *id).owner() != then.owners(region, *id).owner())
        .count();
    Moves {
        agents: agents.sum::<f64>().round() as u64,
        shards,
        shards_of,
        share: if shards_of > 0 { shards as f64 / shards_of as f64 } else { 0.0 },
        share_min,
        partitions: u16::try_from(partitions).unwrap_or(PARTITIONS),
    }
}

#[cfg(test)]
mod tests {
    use std::net::{Ipv4Addr, SocketAddr};

    use super::*;
    use crate::cluster::membership::NodeMetadata;

    /// Ready nodes with these weights. Each has ten agents per unit of weight.
    fn view(weights: &[u8]) -> membership::View {
        let member = |(at, weight): (usize, &u8)| {
            let node_id = u16::try_from(at + 1).unwrap();
            let mut metadata = NodeMetadata {
                name: format!("n{node_id}"),
                weight: *weight,
                eligible: true,
                state: membership::State::Ready,
                ..NodeMetadata::default()
            };
            metadata.load.agents = u64::from(*weight) * 10;
            membership::Member {
                node_id,
                gossip: SocketAddr::from((Ipv4Addr::LOCALHOST, node_id)),
                generation: 1,
                metadata,
                live: true,
                ready_since: None,
                flaps: 0,
                skew_ms: None,
                before_restart: vec![],
            }
        };
        let members = weights.iter().enumerate().map(member).collect();
        membership::View { cluster: String::new(), own: 1, members, duplicates: vec![] }
    }

    fn simulate(weights: &[u8], query: &str) -> Result<(Distribution, Distribution, Moves), InspectError> {
        let view = view(weights);
        let params = axum::extract::Query::try_from_uri(&format!("/?{query}").parse().unwrap()).unwrap().0;
        let change = change(&view, params)?;
        let now = view.placement();
        let then = changed(&now, &change);
        let (placement, next) = (Placement::new(&now), Placement::new(&then));
        let before = spread(&view, &now, &placement);
        let moves = moves(&now, &placement, &then, &next, &before);
        Ok((before, spread(&view, &then, &next), moves))
    }

    #[test]
    fn shares_follow_weights_and_sum_up() {
        let (now, ..) = simulate(&[1, 2, 1], "").unwrap();
        let shares: f64 = now.nodes.iter().map(|node| node.share).sum();
        assert!((shares - 1.0).abs() < 1e-9);
        assert_eq!(now.nodes[1].expected_share, 0.5);
        assert!((now.nodes[1].share - 0.5).abs() < 0.03, "{now:?}");
        assert!(now.shards_max_to_mean <= 1.06 && now.shards_max_to_mean >= 1.0, "{now:?}");
        assert_eq!(now.agents_max_to_mean, Some(1.0));
        assert!(now.nodes.iter().all(|node| node.shards <= node.bound));
    }

    #[test]
    fn leave_and_join_are_simulated() {
        let (now, then, moves) = simulate(&[1; 4], "without=n2").unwrap();
        assert_eq!((now.nodes.len(), then.nodes.len()), (4, 3));
        assert!(moves.shards >= u64::from(now.nodes[1].shards), "{moves:?}");
        assert_eq!((moves.share_min, moves.shards_of), (0.25, u64::from(SHARDS)));
        assert!(moves.share < 1.3 * 0.25, "{moves:?}");
        let (_, then, moves) = simulate(&[1; 3], "with=1").unwrap();
        assert_eq!((then.nodes[3].name.as_str(), moves.share_min), ("(new)", 0.25));
        assert!(moves.share < 1.3 * 0.25 && moves.agents > 3 && moves.partitions > 0, "{moves:?}");
        let (_, _, elsewhere) = simulate(&[1; 3], "with=1&region=elsewhere").unwrap();
        assert_eq!((elsewhere.shards, elsewhere.agents), (0, 0), "agents stay in their region");
    }

    #[test]
    fn node_joining_a_new_cluster_gets_its_share() {
        let alone = |eligible| {
            let mut view = view(&[1]).placement();
            view.members[0].eligible = eligible;
            let with = Change::With { weight: 1, region: String::new(), zone: String::new() };
            let then = changed(&view, &with);
            Placement::new(&then).shard_loads("").iter().map(|load| load.first).collect::<Vec<_>>()
        };
        assert_eq!(alone(false).len(), 2);
        assert_eq!(alone(false), alone(true));
    }

    #[test]
    fn invalid_simulations_are_rejected() {
        for (query, part) in [("without=n9", "n9"), ("with=17", "1 to 16"), ("with=1&without=n1", "not both")]
        {
            let error = simulate(&[1, 1], query).unwrap_err().to_string();
            assert!(error.contains(part), "{error}");
        }
    }

    #[test]
    fn empty_cluster_does_not_divide_by_zero() {
        let (now, then, moves) = simulate(&[1], "without=1").unwrap();
        assert_eq!((now.nodes[0].share, then.nodes.len(), moves.share), (1.0, 0, 1.0));
        assert_eq!(then.shards_max_to_mean, 0.0);
    }
}

//! Chooses the servers that merge the shards' rows by link for the rollup job.
//!
//! A region's first shard adds up the rollups, so its other shards take turns at these statements. The node
//! sends them there itself: with `remote(view())`, its own server would run each once more, to evaluate that
//! argument.

use std::collections::BTreeMap;

use crate::store::{Topology, topology::Route};

/// The routes of a `LinkQuery`.
pub(super) struct Merges {
    /// One within each region, if there are several.
    pub(super) regional: Vec<Route>,
    pub(super) merged: Route,
}

/// Divides a route, unless it has only one server.
pub(super) fn divide(topology: &Topology, route: Route, turn: usize) -> Option<Merges> {
    if route.servers.len() <= 1 {
        return None;
    }
    let mut by_region = BTreeMap::<&str, Vec<String>>::new();
    for url in &route.servers {
        by_region.entry(&topology.servers.get(url)?.member.shard.region).or_default().push(url.clone());
    }
    let coordinator = Some(choose(by_region.get(topology.own.region.as_str())?, turn).clone());
    let within = |servers: Vec<String>| Route {
        coordinator: Some(choose(&servers, turn).clone()),
        servers,
        missing: vec![],
    };
    let regional = if by_region.len() > 1 { by_region.into_values().map(within).collect() } else { vec![] };
    Some(Merges { regional, merged: Route { coordinator, ..route } })
}

/// One of a region's servers, which are in the order of their shards.
fn choose(servers: &[String], turn: usize) -> &String {
    &servers[turn.checked_rem(servers.len() - 1).map_or(0, |other| other + 1)]
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_first_shard_merges_only_if_it_is_alone() {
        let servers = ["0", "1", "2", "3"].map(str::to_owned);
        for (shards, expected) in [(1, "0000"), (2, "1111"), (4, "1231")] {
            let chosen = (0..4).map(|turn| choose(&servers[..shards], turn).as_str());
            assert_eq!(String::from_iter(chosen), expected);
        }
    }
}

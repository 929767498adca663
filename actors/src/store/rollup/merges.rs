//! Chooses the servers that merge the shards' rows by link for the rollup job.
//!
//! A region's first shard adds up the rollups, so its other shards take turns at these statements. The job's
//! server passes each one on as a `view()`, and only relays its result.

use std::collections::BTreeMap;

use metaflow_counting::store::{LinkQuery, Regions, Rewrite};

use crate::store::{Topology, topology::Route};

/// The statement that has the servers of a route run a query, or `None` if it has only one.
pub(super) fn divide(
    topology: &Topology,
    route: &Route,
    turn: usize,
    query: LinkQuery<'_>,
) -> Option<String> {
    let mut by_region = BTreeMap::<&str, Vec<String>>::new();
    for url in &route.servers {
        by_region.entry(&topology.servers.get(url)?.member.shard.region).or_default().push(url.clone());
    }
    let coordinator = route.coordinator.as_ref().filter(|_| route.servers.len() > 1)?;
    let merger = choose(by_region.get(topology.own.region.as_str())?, turn);
    let mut regions = Regions::default();
    if by_region.len() > 1 {
        let in_region = |servers: &Vec<String>| run_on(topology, choose(servers, turn), merger, servers);
        regions.0.extend(by_region.values().map(in_region));
    }
    Some(run_on(topology, merger, coordinator, &route.servers)(&query(&regions)))
}

/// One of a region's servers, which are in the order of their shards.
fn choose(servers: &[String], turn: usize) -> &String {
    &servers[turn.checked_rem(servers.len() - 1).map_or(0, |other| other + 1)]
}

/// Makes a query, in a statement that the `caller` runs, merge the rows of `servers` on the `merger`.
fn run_on(topology: &Topology, merger: &String, caller: &String, servers: &[String]) -> Rewrite {
    // Without a coordinator, every table names its servers, so that no later rewrite changes them.
    let across = topology.rewriter(&Route { servers: servers.to_vec(), ..Route::default() }, &[]);
    if merger == caller {
        return Box::new(across);
    }
    let remote = topology.remote([merger]);
    Box::new(move |sql: &str| {
        format!("SELECT * FROM {}", remote.call(&format!("database = view({})", across(sql))))
    })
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

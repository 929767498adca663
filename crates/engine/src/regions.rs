//! The names under which the engine's configuration describes the regions to its clients.

use std::collections::BTreeSet;

/// The ClickHouse macros with a store's region, and with the other regions separated by spaces.
pub const REGION_MACRO: &str = "metaflow_region";
pub const PEERS_MACRO: &str = "metaflow_peers";

/// The name of the ClickHouse cluster that consists of these regions.
pub fn cluster_name<'a>(regions: impl IntoIterator<Item = &'a str>) -> String {
    let sorted: BTreeSet<&str> = regions.into_iter().collect();
    ["regions"].into_iter().chain(sorted).collect::<Vec<_>>().join("--")
}

//! Cluster membership and the calls between nodes.

pub(crate) mod admission;
pub(crate) mod agent_sessions;
pub(crate) mod client;
pub(crate) mod clocks;
pub(crate) mod drain;
pub(crate) mod fleet;
pub(crate) mod live_requests;
pub(crate) mod losses;
pub mod membership;
pub(crate) mod peers;
pub(crate) mod placement;
pub(crate) mod removals;
pub(crate) mod stores;

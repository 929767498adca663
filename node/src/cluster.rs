//! Cluster membership and the calls between nodes.

pub(crate) mod fleet;
pub(crate) mod live_requests;
pub mod membership;
pub(crate) mod peers;

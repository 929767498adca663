//! What the agent reads from its host: the inventory of processes, sockets and containers, device counters,
//! and resource usage.

pub mod devices;
pub mod inventory;
pub mod lookup;
pub mod servers;
pub(crate) mod usage;

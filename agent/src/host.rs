//! What the agent reads from its host: the inventory of processes, sockets and containers, and device
//! counters.

pub mod devices;
pub mod inventory;
pub mod lookup;
pub mod servers;

//! The eBPF path: loads the programs, decodes their records, and turns them into requests and host events.

pub mod events;
pub mod host_events;
pub mod loader;
pub mod sockets;

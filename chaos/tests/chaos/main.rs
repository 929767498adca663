//! Tests of the invariants that must hold when nodes, agents, ClickHouse, disks and networks fail. They share
//! one binary because linking a node is slow.

mod agent_killed;
mod disk_full;
mod engine_stopped;
mod lifecycle;
mod link_faults;
mod node_cannot_store;
mod node_killed;
mod node_lost;
mod node_paused;
mod queries;
mod random_faults;
mod store_server;
mod traffic;

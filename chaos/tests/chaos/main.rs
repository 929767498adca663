//! Tests of the invariants that must hold when nodes, agents, ClickHouse, disks and networks fail. They share
//! one binary because linking a node is slow.

mod disk_full;
mod lifecycle;
mod link_faults;
mod node_killed;
mod queries;
mod slow;
mod store_server;

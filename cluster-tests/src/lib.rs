//! Workloads and checkers for end-to-end tests: agents that track what they sent, traced programs, and a
//! simulated cluster.
//!
//! `metaflow-testkit` starts the processes, and `metaflow-chaos` injects faults.

pub mod fixture;
pub mod fleet;
pub mod ledger;
pub mod simulation;
pub mod store_proxy;
pub mod synthetic_traces;
pub mod trace_quality;
pub mod virtual_agents;

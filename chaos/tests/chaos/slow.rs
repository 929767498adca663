//! The cases that only `./dev test all` runs.

mod agent_killed;
mod engine_stopped;
mod node_cannot_store;
mod node_lost;
mod node_paused;
mod random_faults;
mod traffic;

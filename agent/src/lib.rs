//! The MetaFlow agent: observes a host's requests and flows and sends them to the nodes in columnar batches.
//!
//! Rows flow through the modules from left to right:
//!
//! ```text
//! network (packets) --.
//! ebpf (sockets) -----+--> aggregate --> delivery (spool, sender)
//! profiling, host ----'                    ^
//! intake (receivers, logs) ----------------'
//! ```
//!
//! `runtime` runs these stages on their threads and limits their resources. Modules import each other in one
//! direction only; `crates/testkit/tests/tidy/layers.rs` declares the order.

pub mod aggregate;
pub mod clock;
pub mod delivery;
pub mod ebpf;
pub mod endpoints;
pub mod host;
mod intake;
pub mod metrics;
pub mod network;
mod observed;
pub mod plugins;
pub mod profiling;
pub mod remote_config;
pub mod runtime;
pub mod watchdog;

pub use metaflow_agent_config as config;

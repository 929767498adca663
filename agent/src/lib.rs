//! The MetaFlow agent: observes a host's requests and flows and sends them to the nodes in columnar batches.
//!
//! A row passes through the modules in this order:
//!
//! ```text
//! capture -> packet -> flow -> metaflow_protocols ---> emit -> spool -> sender
//!                               host inventory ------> Sync ----^
//! ```
//!
//! The resource limiter monitors all stages. `packet`, `flow`, `metaflow_protocols` and `aggregate` do no
//! I/O: they take bytes and timestamps and return records.

pub mod aggregate;
pub mod clock;
pub mod ebpf;
pub mod endpoints;
pub mod export;
pub mod host;
pub mod metrics;
pub mod network;
mod observed;
pub mod profiling;
pub mod remote_config;
pub mod runtime;
pub mod watchdog;

pub use metaflow_agent_config as config;

//! The MetaFlow agent: observes the requests and flows of a host and sends them as columns to the nodes.
//!
//! The path of a row, in the order of the modules:
//!
//! ```text
//! capture -> packet -> flow -> session (protocol/*) -> emit -> spool -> sender
//!                                        facts ------> Sync ----^      guard watches all
//! ```
//!
//! `packet`, `flow`, `session`, `protocol` and `emit` are pure code: bytes and times come in, records go out.

pub mod capabilities;
pub mod capture;
pub mod clock;
pub mod control;
pub mod devices;
pub mod emit;
pub mod events;
pub mod facts;
pub mod flow;
pub mod guard;
pub mod heap;
pub mod incidents;
pub mod metrics;
mod observed;
pub mod packet;
pub mod pipeline;
pub mod probes;
pub mod process;
pub mod profile;
pub mod protocol;
pub mod scheduling;
pub mod sender;
pub mod session;
pub mod sockets;
pub mod sources;
pub mod spool;
pub mod watchdog;

pub use metaflow_agent_config as config;

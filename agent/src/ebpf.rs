//! The eBPF path: loads the programs, decodes their records, and turns them into requests and host events.
//!
//! ```text
//! loader --records--> events --> sockets --requests--> (aggregate)
//!    ^                            |  |  '--> correlation: which request caused which
//!    '---------verdicts-----------'  '-----> overload: what to leave out when there is too much
//! ```

mod correlation;
pub mod events;
pub mod host_events;
pub mod loader;
pub mod overload;
mod recent_map;
pub mod request;
pub mod sockets;
pub mod verdict;

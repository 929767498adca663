//! Shared support for the tests of all crates: starts nodes and stores, polls for conditions, creates network
//! namespaces, and generates seeded random numbers.
//!
//! The processes are this workspace's binaries, located next to the running test. Each has its own directory
//! and ports, and is killed when the test ends. This crate links neither the node nor the agent, so their own
//! tests can use it.

pub mod clock;
pub mod cluster;
pub mod disk;
pub mod hosts;
pub mod network;
mod node;
mod poll;
mod port;
mod process;
mod random;
pub mod reference;
mod replay;
pub mod rerun;
mod store;
mod store_server;

use std::path::PathBuf;

pub use node::{Node, number};
pub use poll::{eventually, holds_within, time_until, until, wait_for};
pub use port::free_port;
pub use process::{Location, binary, signal, tail, upgraded_binary};
pub use random::Random;
pub use replay::Replay;
pub use store::Store;
pub use store_server::StoreServer;

/// Number of test iterations: `usually`, or `in_all` if `./dev test all` has set `METAFLOW_TEST_ALL`.
pub fn rounds(usually: u32, in_all: u32) -> u32 {
    if std::env::var_os("METAFLOW_TEST_ALL").is_some() { in_all } else { usually }
}

/// The directory of third-party captures, from `METAFLOW_CORPUS`.
pub fn corpus() -> PathBuf {
    let default = PathBuf::from(env!("CARGO_MANIFEST_DIR")).join("../../../shared/corpus");
    let path = std::env::var_os("METAFLOW_CORPUS").map_or(default, PathBuf::from);
    assert!(path.is_dir(), "no corpus at {}: set METAFLOW_CORPUS to its directory", path.display());
    path
}

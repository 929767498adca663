//! The node process: configuration, sockets, startup and shutdown, and the CLI that talks to a node.
//!
//! It connects the actors in `metaflow-actors` to the outside world: agents use gRPC, and users and
//! dashboards use HTTP. It contains no data processing logic. Suggested reading order: `cli` dispatches
//! subcommands, `server` starts and stops everything, `grpc` and `http` are the servers, and `ctl` is the
//! client.

mod api;
mod auth;
pub mod cli;
mod clock;
pub mod cluster;
pub mod config;
mod diagnostics;
mod server;
mod telemetry;

pub use server::in_process::{Environment, Route};

//! The node process: configuration, sockets, startup and shutdown, and the command line.
//!
//! It connects the actors in `metaflow-actors` to the outside world: agents use gRPC, and users and
//! dashboards use HTTP. It contains no data processing logic. Each module imports only those after it:
//!
//! - `cli` dispatches subcommands; those that only call the HTTP API are in `metaflow-cli`.
//! - `server` starts and stops everything, and hands each consumer the components that it needs.
//! - `api` has the gRPC and HTTP servers.
//! - `documents` has the revisions of dashboards and saved views.
//! - `history` keeps incidents and what alerts did.
//! - `alerts` runs the detector, evaluates alerting rules and sends notifications.
//! - `inspect` inspects this node and gathers the results of the others.
//! - `cluster` has membership, placement and the calls between nodes.
//! - `maintenance` applies the retention and computes rollups.
//! - `backup` makes backups.
//! - `auth`, `monitoring`, `config`, `lifecycle` and `clock` are the foundation.

mod alerts;
mod api;
mod auth;
mod backup;
pub mod cli;
mod clock;
pub mod cluster;
pub mod config;
mod documents;
mod history;
mod inspect;
mod lifecycle;
mod maintenance;
mod monitoring;
mod server;

pub use api::http::openapi;
pub use server::run;

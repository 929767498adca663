//! Integration tests of the node: the real binary with real embedded ClickHouse, through its public
//! interfaces.
//!
//! They need libchdb.so (`./dev engine`). Without it, they fail with instructions for getting it.
#![allow(clippy::unwrap_used, reason = "a test fails by panicking")]

mod access;
mod agents;
mod alerts;
mod backup;
mod clickhouse;
mod damage;
mod delays;
mod deletion;
mod docs;
mod documents;
mod export;
mod failures;
mod fleet;
mod health;
mod http;
mod identity;
mod incidents;
mod inspect;
mod lifecycle;
mod limits;
mod logqltest;
mod logs;
mod loki;
mod plugins;
mod profile;
mod prometheus;
mod queries;
mod quotas;
mod receivers;
mod regions;
mod resent;
mod retention;
mod secrets;
mod secure;
mod services;
mod slow;
mod sources;
mod span_graph;
mod spans;
mod tempo;
mod test_node;

//! Durability tests against real embedded ClickHouse: crashes, truncated responses, a paused engine, and what
//! the tables contain afterward.
//!
//! Needs the embedded engine's library, which `./dev engine` downloads.

#![allow(clippy::unwrap_used, reason = "helpers of tests fail like tests")]

mod access;
mod attributes;
mod buffering;
mod counting;
mod crash;
mod decoding;
mod diagnosis;
mod erasure;
mod fairness;
mod fence;
mod indexes;
mod insert;
mod instances;
mod kit;
mod latency;
mod minute_counts;
mod pages;
mod path;
mod peers;
mod plain_tags;
mod power_loss;
mod proxy;
mod pushes;
mod ranges;
mod rates;
mod refusals;
mod regexes;
mod resources;
mod retention;
mod rollups;
mod slow;
mod sql;
mod stand_ins;
mod summaries;
mod tails;
mod types;

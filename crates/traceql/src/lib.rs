//! TraceQL and the Tempo HTTP API, over application spans and observed requests.
//!
//! ```text
//! request --api--> text --syntax--> Query --search--> Selection --> Backend
//!                                                        |
//!                               JSON <--api-- spanset <--'
//! ```
//!
//! `expr` and `spanset` define what a query means. ClickHouse narrows the rows by the `bounds` of its
//! conditions, and aggregates them for `metrics`, whose operators run on the PromQL evaluator. The crate is
//! pure: no clock and no I/O. It blocks on its backend, which decides when a query is canceled.

pub mod api;
mod bounds;
mod expr;
mod fields;
mod metrics;
mod search;
mod spanset;
mod syntax;
mod trace;
mod value;
mod view;

use metaflow_query::language::{self, Error};

#[cfg(test)]
mod tests;

/// Runs selections and assembles traces.
pub trait Backend: language::Backend {
    /// The row IDs of the trace that contains a row, each with the index of its parent, which precedes it.
    fn assemble(&self, row_id: &str) -> Result<Vec<(String, Option<usize>)>, Error>;
}

//! TraceQL and the Tempo HTTP API, over application spans and observed requests.
//!
//! ```text
//! request --api--> text --syntax--> Query --search--> Selection --> Backend
//!                                                        |
//!                               JSON <--api-- spanset <--'
//! ```
//!
//! ClickHouse finds candidate spans and evaluates each comparison; how spans relate is decided here.
//! TraceQL's metrics are left out. The crate is pure: no clock and no I/O. It blocks on its backend, which
//! decides when a query is canceled.

pub mod api;
mod fields;
pub mod locate;
mod search;
mod spanset;
mod syntax;
mod view;

use metaflow_query::language::{self, Error};

#[cfg(test)]
mod tests;

/// Runs selections and assembles traces.
pub trait Backend: language::Backend {
    /// The row IDs of the trace that contains a row, each with the index of its parent, which precedes it.
    fn assemble(&self, row_id: &str) -> Result<Vec<(String, Option<usize>)>, Error>;
}

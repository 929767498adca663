//! PromQL with the semantics of Prometheus 3, for floats and native histograms.
//!
//! ```text
//! request --api--> text --syntax--> Query --eval--> Evaluation --api--> JSON
//!                                            |
//!                                          Source --store--> Selection --> Backend
//! ```
//!
//! The crate is pure: no clock and no I/O. Evaluation blocks on its [`Source`], which also decides when a
//! query is canceled. Prometheus' experimental features are left out.
//!
//! LogQL and TraceQL build on the scanner, the matchers and the backend; LogQL also on the evaluator.

pub mod api;
mod eval;
mod labels;
mod source;
pub mod store;
mod syntax;

pub use eval::{Evaluation, Notes, Value};
pub use labels::{Labels, Matcher, NAME};
pub use source::{Fetch, STALE_BITS, Series, Source};
pub use syntax::{Dialect, Query, Scanner, Steps, duration::seconds as parse_duration};

/// Why a query failed.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum Error {
    /// The query or a parameter is malformed.
    #[error("{0}")]
    Invalid(String),
    /// The query is valid, but not for this data.
    #[error("{0}")]
    Execution(String),
    #[error("{0}; select fewer series, narrow the time range or increase the step")]
    TooLarge(String),
    /// The source failed or canceled the query. It keeps the reason.
    #[error("the query was interrupted")]
    Interrupted,
}

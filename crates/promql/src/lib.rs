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
//! LogQL builds on the parser and the evaluator.

pub mod api;
mod eval;
pub mod rules;
mod source;
mod store;
mod syntax;

pub use eval::{Evaluation, Notes, Value};
pub use source::{Fetch, Needed, Run, STALE_BITS, Series, Source};
pub use syntax::{Dialect, Query, Steps};

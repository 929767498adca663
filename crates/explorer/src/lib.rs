//! The pages that read single rows: the explorer of requests, spans and logs, Errors, and the inventories.
//!
//! Each function takes a request of `metaflow_api::explore`, writes statements in the SQL of `docs/sql.md`,
//! and shapes their rows. They run like a user's, so the SQL that a response gives has the same result.
//!
//! The crate is pure: a [`Store`] runs the statements, and the time is passed in.

pub mod analysis;
pub mod errors;
pub mod filter;
pub mod inventory;
pub mod list;
mod reader;
mod selection;

pub use reader::{Reader, Store};

//! Counts each request once, although its client, its server, the hosts between them and spans all report it.
//!
//! ```text
//! raw rows --choice--> departures --rules--> rows that count --sums--> rollups
//!                                    ^
//! queries ---------------------------'
//! ```
//!
//! The [`job`] runs these steps on a [`store::Store`], and is the only part that does I/O. A query follows
//! its records: the planner fills in the [`rules`] from a [`view::StoreView`].
//! `docs/design/counting.md` describes the whole.

pub mod choice;
pub mod job;
pub mod rules;
pub mod sql;
pub mod store;
pub mod sums;
pub mod view;

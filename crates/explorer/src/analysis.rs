//! Summaries of the selected rows.

pub mod chart;
pub mod comparison;
pub mod grouping;
pub(crate) mod rollups;

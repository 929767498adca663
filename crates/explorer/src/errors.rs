//! The page Errors.

pub mod exceptions;
pub mod failures;

/// In each of its charts.
const BUCKETS: u32 = 60;

//! Tests of the query compiler through its public interface. They need no ClickHouse.
#![allow(clippy::unwrap_used, reason = "a test fails by panicking")]

mod corpus;
mod golden;
mod hostile;
mod manual;
mod selection;

//! Tests that replay captured traffic through the parsers.
//!
//! Tests with `corpus` in their name need third-party captures that are not in the repository. All others use
//! the captures in `testdata/`.

mod corpus;
mod manual;
mod peers;
mod properties;
mod recorded;
mod replay;

//! Shared support for the tests of all crates.

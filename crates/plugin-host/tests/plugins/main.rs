//! Runs modules in the sandbox, and traffic through the parsers with plugins installed.

mod bundled;
mod connection;
mod corpus;
mod enrichers;
mod orders;
#[path = "../../../protocols/tests/captures/replay.rs"]
#[allow(dead_code, reason = "the tests of the built-in parsers use the rest")]
mod replay;
mod sandbox;

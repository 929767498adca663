//! Tests of the whole node: the real program with the real embedded engine, through its own interfaces.
//!
//! They need libchdb.so (`./dev engine`). Without it, they fail and say how to get it.
#![allow(clippy::unwrap_used, reason = "a test that cannot go on fails there")]

mod agents;
mod damage;
mod delays;
mod fleet;
mod http;
mod identity;
mod inspect;
mod lifecycle;
mod limits;
mod profile;
mod secure;
mod sources;
mod test_node;

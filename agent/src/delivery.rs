//! Delivers batches to the nodes: an on-disk spool, and a sender that drains it under flow control.

pub mod sender;
pub mod spool;

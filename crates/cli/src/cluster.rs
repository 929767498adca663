//! The commands that inspect and operate the nodes.

pub(crate) mod balance;
pub(crate) mod debug;
pub(crate) mod delete;
pub(crate) mod dict;
pub(crate) mod doctor;
pub(crate) mod events;
pub(crate) mod ingest;
pub(crate) mod loss;
pub(crate) mod member;
pub(crate) mod shard;
pub(crate) mod status;
pub(crate) mod store;
pub(crate) mod wal;

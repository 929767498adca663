//! The core of a node: four actors under one supervisor, and their supporting modules.
//!
//! ```text
//! gRPC Ingest --batches--> ingester --Accepted--> labeler --Labeled---> writer --blocks--> ClickHouse
//!       ^                  |  ^  WAL                 ^ |                  |                 ^
//!       '---- received, ---'  '-- outcome -----------|-+------------------'                 |
//!             committed                     snapshot | '--values-> dictionary --entries-----|
//! gRPC Sync --inventory-----> controller ------------'  --resource metadata---------------->|
//! HTTP --SQL--> querier --------------------------------------------------------------------'
//! ```
//!
//! Mailboxes are unbounded, so a batch holds a [`runtime::memory::Permit`] from the socket until its rows are
//! stored, and agent calls and queries go through admission control. The [`runtime::supervisor`] restarts a
//! failed actor, and the ingester then replays all unstored batches. Networking, gossip and the CLI are in
//! `node`.

pub mod controller;
pub mod ingester;
pub mod labeler;
pub mod local_state;
pub mod metadata;
pub mod querier;
pub mod runtime;
pub mod store;
pub mod writer;

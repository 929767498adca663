//! The write-ahead log, and where a batch is on its way from an agent to its table.

use std::collections::BTreeMap;

use serde::{Deserialize, Serialize};
use utoipa::{IntoParams, ToSchema};

use crate::Unresponsive;
use crate::names::named_enum;

#[derive(Debug, Clone, Default, PartialEq, Serialize, Deserialize, ToSchema)]
#[serde(default)]
pub struct WalStatus {
    pub state: WalState,
    pub batches: u64,
    pub bytes: u64,
    pub bytes_max: u64,
    /// Age of the oldest batch.
    pub oldest_seconds: Option<f64>,
    /// Flow-control credit available to agents.
    pub credit_bytes: u64,
    pub memory_bytes: usize,
    pub memory_bytes_max: usize,
    /// Batches in the labeler.
    pub labeling: usize,
    /// Batches in the writer.
    pub writing: usize,
    pub accepted: u64,
    pub committed: u64,
    pub syncs: u64,
    pub write_errors: u64,
    pub damaged: u64,
}

#[derive(Debug, Clone, Default, Serialize, Deserialize, IntoParams)]
pub struct BatchParams {
    /// Agent ID, host name or machine ID.
    pub agent: String,
    /// The batch's sequence number, or `GENERATION:COUNTER` in the agent's spool.
    pub seq: String,
}

#[derive(Debug, Clone, Default, PartialEq, Serialize, Deserialize, ToSchema)]
#[serde(default)]
pub struct BatchTrace {
    pub agent_id: u32,
    pub seq: u64,
    pub generation: u64,
    pub counter: u64,
    /// A one-sentence summary.
    pub conclusion: String,
    pub is_stored: bool,
    pub nodes: Vec<NodeBatch>,
    /// From the node with the most recent contact.
    pub agent: Option<AgentRecord>,
    pub unresponsive: Vec<Unresponsive>,
}

#[derive(Debug, Clone, Default, PartialEq, Serialize, Deserialize, ToSchema)]
#[serde(default)]
pub struct NodeBatch {
    pub node_id: u16,
    pub name: String,
    #[serde(flatten)]
    pub batch: BatchState,
}

/// One node's view of a batch.
#[derive(Debug, Clone, Default, PartialEq, Serialize, Deserialize, ToSchema)]
#[serde(default)]
pub struct BatchState {
    pub state: BatchStage,
    pub age_seconds: Option<f64>,
    /// Why the batch was rejected.
    pub reason: Option<String>,
    pub table: Option<String>,
    /// Stored rows by table. Only the serving node queries ClickHouse.
    pub stored: BTreeMap<String, u64>,
    pub store_error: Option<String>,
}

/// One node's view of an agent.
#[derive(Debug, Clone, Default, PartialEq, Serialize, Deserialize, ToSchema)]
#[serde(default)]
pub struct AgentRecord {
    pub agent_id: u32,
    pub host: String,
    pub machine_id: String,
    pub version: String,
    /// `None` if the agent is not connected to this node.
    pub connected_seconds: Option<u64>,
    pub region: Option<String>,
    pub silent_seconds: Option<u64>,
    pub spool_bytes: u64,
    /// Lost rows by reason.
    pub losses: BTreeMap<String, u64>,
    pub rows_out_of_range: Option<RowsOutOfRange>,
}

/// Rows that were rejected for their timestamps.
#[derive(Debug, Clone, Default, PartialEq, Serialize, Deserialize, ToSchema)]
#[serde(default)]
pub struct RowsOutOfRange {
    pub expired: u64,
    pub future: u64,
    /// When the last one was rejected, in Unix seconds.
    pub last_seconds: u32,
}

named_enum! {
    /// Whether the write-ahead log accepts batches, or why not.
    #[derive(Default)]
    WalState {
        #[default]
        Open = "open",
        Full = "full",
        DiskNearlyFull = "disk nearly full",
        Failing = "failing",
    }
}

named_enum! {
    /// How far a node has processed a batch.
    #[derive(Default)]
    BatchStage {
        #[default]
        Unknown = "unknown",
        /// Being written to the WAL.
        Logging = "logging",
        /// Waiting to be labeled.
        Logged = "logged",
        Labeling = "labeling",
        /// Waiting to be inserted together with other batches.
        Collecting = "collecting",
        Inserting = "inserting",
        Refused = "refused",
    }
}

//! Tag values and their IDs.

use metaflow_schema::enums::Kind;
use serde::{Deserialize, Serialize};
use utoipa::{IntoParams, ToSchema};

use crate::Unresponsive;
use crate::names::by_name;

/// Number of examples listed per kind of finding. The rest are only counted.
const LISTED_MAX: usize = 10;

#[derive(Debug, Clone, Default, PartialEq, Serialize, Deserialize, ToSchema)]
#[serde(default)]
pub struct DictionaryStats {
    pub kinds: Vec<KindStats>,
    /// Entries that are still being written to ClickHouse.
    pub pending: usize,
    /// Entries from other nodes that conflict with this node's.
    pub conflicts: u64,
}

#[derive(Debug, Clone, Default, PartialEq, Serialize, Deserialize, ToSchema)]
#[serde(default)]
pub struct KindStats {
    pub kind: TagKind,
    pub names: usize,
    pub aliases: u64,
    pub highest_id: u32,
    /// The used share of this node's ID range, from 0 to 1.
    pub used_share: f64,
    pub is_half_used: bool,
    pub overflowed: u64,
}

#[derive(Debug, Clone, Default, Serialize, Deserialize, IntoParams)]
pub struct LookupParams {
    pub kind: TagKind,
    /// The full value as stored.
    pub name: String,
}

#[derive(Debug, Clone, Default, PartialEq, Serialize, Deserialize, ToSchema)]
#[serde(default)]
pub struct Lookup {
    pub kind: TagKind,
    pub name: String,
    pub partition: u16,
    pub owner: Option<String>,
    pub replicas: Vec<String>,
    pub canonical_id: Option<u32>,
    pub nodes: Vec<NodeLookup>,
    pub unresponsive: Vec<Unresponsive>,
}

#[derive(Debug, Clone, Default, PartialEq, Serialize, Deserialize, ToSchema)]
#[serde(default)]
pub struct NodeLookup {
    pub node_id: u16,
    pub name: String,
    /// Whether the node owns or replicates the partition.
    pub holds: bool,
    /// The canonical ID comes first.
    pub ids: Vec<TagId>,
}

#[derive(Debug, Clone, Default, PartialEq, Serialize, Deserialize, ToSchema)]
#[serde(default)]
pub struct TagId {
    pub id: u32,
    /// The node that allocated the ID.
    pub assigned_by: Option<u16>,
    pub is_stored: bool,
}

#[derive(Debug, Clone, Default, Serialize, Deserialize, IntoParams)]
pub struct ResolveParams {
    pub kind: TagKind,
    pub id: u32,
}

#[derive(Debug, Clone, Default, PartialEq, Serialize, Deserialize, ToSchema)]
#[serde(default)]
pub struct Resolution {
    pub kind: TagKind,
    pub id: u32,
    /// The node that allocated the ID.
    pub assigned_by: Option<String>,
    /// More than one value means that the dictionary is corrupt.
    pub names: Vec<String>,
    pub partition: Option<u16>,
    pub nodes: Vec<NodeResolution>,
    pub unresponsive: Vec<Unresponsive>,
}

#[derive(Debug, Clone, Default, PartialEq, Serialize, Deserialize, ToSchema)]
#[serde(default)]
pub struct NodeResolution {
    pub node_id: u16,
    pub name: String,
    pub is_known: bool,
    pub is_stored: bool,
    pub canonical_id: Option<u32>,
    pub store_error: Option<String>,
}

#[derive(Debug, Clone, Default, Serialize, Deserialize, IntoParams)]
pub struct VerifyParams {
    /// Checks the IDs in the rows of the last this many hours. Default: 1.
    pub hours: Option<u32>,
}

#[derive(Debug, Clone, Default, PartialEq, Serialize, Deserialize, ToSchema)]
#[serde(default)]
pub struct Verification {
    pub is_consistent: bool,
    pub partitions: u16,
    /// Partitions whose replicas have different entries.
    pub differing: Findings,
    pub nodes: Vec<NodeVerification>,
    pub unresponsive: Vec<Unresponsive>,
}

#[derive(Debug, Clone, Default, PartialEq, Serialize, Deserialize, ToSchema)]
#[serde(default)]
pub struct NodeVerification {
    pub node_id: u16,
    pub name: String,
    pub store: StoreVerification,
}

#[derive(Debug, Clone, Default, PartialEq, Serialize, Deserialize, ToSchema)]
#[serde(default)]
pub struct StoreVerification {
    pub is_consistent: bool,
    pub conflicts: u64,
    pub compared: Comparison,
    pub hours: u32,
    /// IDs in recent rows that the stored dictionary lacks.
    pub unresolved: Findings,
}

/// Findings of one kind.
#[derive(Debug, Clone, Default, PartialEq, Serialize, Deserialize, ToSchema)]
#[serde(default)]
pub struct Findings {
    pub count: u64,
    /// A sample of the findings.
    pub examples: Vec<String>,
}

/// The result of comparing a node's dictionary with ClickHouse.
#[derive(Debug, Clone, Default, PartialEq, Serialize, Deserialize, ToSchema)]
#[serde(default)]
pub struct Comparison {
    pub entries: u64,
    /// Entries that are still being written to ClickHouse.
    pub pending: u64,
    /// IDs with two values in ClickHouse, or with a different value on this node.
    pub ambiguous_ids: Findings,
    /// Values that are missing although ClickHouse acknowledged them.
    pub missing: Findings,
    /// Entries from other nodes, or from before this node lost its disk. These are not errors.
    pub unknown_locally: u64,
}

by_name! {
    /// What a tag value names, such as a process or a host.
    TagKind(Kind), default: Ip
}

impl Findings {
    /// Counts a finding, and keeps it if there are few examples so far.
    pub fn add(&mut self, example: impl FnOnce() -> String) {
        self.count += 1;
        if self.examples.len() < LISTED_MAX {
            self.examples.push(example());
        }
    }
}

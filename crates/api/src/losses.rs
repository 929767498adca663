//! Data that the cluster has lost. It is reported until an operator acknowledges it.

use serde::{Deserialize, Serialize};
use utoipa::ToSchema;

use crate::agents::MissingNode;
use crate::names::named_enum;

named_enum! {
    /// What was lost.
    LossKind {
        /// A store was replaced or restored, or has lost files.
        Store = "store",
        /// A shard was removed before its rows had expired. The rollups still count them.
        Shard = "shard",
        /// A node started with an empty data directory, so its write-ahead log is missing.
        Wal = "wal",
    }
}

#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub struct Loss {
    pub id: String,
    pub kind: LossKind,
    /// When it was noticed, in Unix seconds.
    pub time: u32,
    /// The range in which rows are missing, in Unix seconds. Queries that reach into it are partial.
    #[serde(default)]
    pub start: Option<u32>,
    #[serde(default)]
    pub end: Option<u32>,
    pub description: String,
    pub is_acknowledged: bool,
}

#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
pub struct AcknowledgeLoss {
    pub id: String,
}

#[derive(Debug, Clone, Default, PartialEq, Serialize, Deserialize, ToSchema)]
#[serde(default)]
pub struct LossAcknowledged {
    /// Nodes that report the loss until they are in contact again.
    pub missing: Vec<MissingNode>,
}

//! Tails of log records and spans.

use serde::{Deserialize, Serialize};
use utoipa::ToSchema;

use crate::explore::{ListRequest, ListedRow};

#[derive(Debug, Clone, Serialize, Deserialize, ToSchema)]
pub struct TailRequest {
    /// Its range only applies without a cursor, so that late rows are listed whatever their time.
    #[serde(flatten)]
    pub list: ListRequest,
    /// That of the previous response, from any node.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub cursor: Option<String>,
}

#[derive(Debug, Default, Serialize, Deserialize, ToSchema)]
pub struct TailResponse {
    /// Those that have been stored since the cursor.
    pub rows: Vec<ListedRow>,
    /// How many more of them match than the limit allows. 0 without a cursor.
    pub skipped: u64,
    pub cursor: String,
}

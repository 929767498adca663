//! Tails of log records and spans.

use serde::{Deserialize, Serialize};
use utoipa::ToSchema;

use crate::query::{Partial, ResultRow};

#[derive(Debug, Clone, Serialize, Deserialize, ToSchema)]
pub struct TailRequest {
    pub table: TailTable,
    /// A `SELECT` from that table, without aggregates. A condition on `time` would hide late rows.
    pub sql: String,
    /// That of the previous response, from any node. Without it, the query reads all rows stored so far.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub cursor: Option<String>,
    /// IANA time zone for dates in the query. Default: UTC.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub timezone: Option<String>,
}

#[derive(Debug, Clone, Copy, Serialize, Deserialize, ToSchema)]
#[serde(rename_all = "lowercase")]
pub enum TailTable {
    Logs,
    Spans,
}

#[derive(Debug, Default, Serialize, Deserialize, ToSchema)]
pub struct TailResponse {
    /// Empty if nothing has been stored since the cursor.
    pub columns: Vec<String>,
    /// The query's result for the rows that have been stored since the cursor.
    #[schema(inline)]
    pub values: Vec<ResultRow>,
    /// How many more of those rows match than the query's `LIMIT` allows. 0 without a cursor.
    pub skipped: u64,
    pub cursor: String,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub partial: Option<Partial>,
}

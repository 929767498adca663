//! Failed requests, and the exceptions in logs and spans.

use serde::{Deserialize, Serialize};
use utoipa::ToSchema;

use crate::common::PageRequest;

#[derive(Debug, Default, Serialize, Deserialize, ToSchema)]
pub struct FailedRequests {
    /// The 100 with the most failures.
    pub groups: Vec<FailureGroup>,
    /// False if they come from the rollups, which have no probes, codes, messages or times.
    pub has_details: bool,
    pub sql: String,
    pub buckets: Vec<FailureBucket>,
    pub buckets_sql: String,
    /// A query for a dashboard or an alerting rule to start from.
    pub panel_sql: String,
}

#[derive(Debug, Clone, Default, PartialEq, Serialize, Deserialize, ToSchema)]
pub struct FailureGroup {
    pub server: String,
    pub method: String,
    /// `None` if the group has all of the server's.
    pub endpoint: Option<String>,
    pub status: String,
    pub code: Option<i64>,
    /// That of any of its requests.
    pub message: String,
    pub count: u64,
    /// Unix seconds.
    pub last: Option<u32>,
}

#[derive(Debug, Default, Serialize, Deserialize, ToSchema)]
pub struct FailureBucket {
    /// Its start in Unix seconds.
    pub time: u32,
    pub server_errors: u64,
    pub timeouts: u64,
    pub client_errors: u64,
}

#[derive(Debug, Default, Serialize, Deserialize, ToSchema)]
pub struct Exceptions {
    /// The start of each bucket, in Unix seconds.
    pub times: Vec<u32>,
    pub groups: Vec<ExceptionGroup>,
    /// Whether the filter has terms that do not apply to logs.
    pub is_partly_filtered: bool,
    /// The groups of logs, and those of spans.
    pub sql: Vec<String>,
}

#[derive(Debug, Default, Serialize, Deserialize, ToSchema)]
pub struct ExceptionGroup {
    pub key: String,
    pub service: String,
    pub r#type: String,
    /// The latest one's.
    pub message: String,
    pub count: u64,
    /// Unix seconds.
    pub first: u32,
    pub last: u32,
    /// One for each bucket.
    pub counts: Vec<u64>,
}

#[derive(Debug, Default, Serialize, Deserialize, ToSchema)]
pub struct OccurrencesRequest {
    #[serde(flatten)]
    pub page: PageRequest,
    /// That of a group of exceptions.
    pub key: String,
}

#[derive(Debug, Default, Serialize, Deserialize, ToSchema)]
pub struct Occurrences {
    /// The latest 20.
    pub occurrences: Vec<Occurrence>,
    pub sql: String,
}

#[derive(Debug, Default, Serialize, Deserialize, ToSchema)]
pub struct Occurrence {
    /// Unix microseconds.
    pub time: u64,
    pub trace_id: String,
    pub span_id: String,
    pub host: String,
    pub message: String,
    pub stack: String,
}

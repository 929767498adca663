//! Requests and responses of the query, trace, profile and top endpoints, shared by the handlers and the CLI.
//!
//! Except for top, the formats are DeepFlow's. Extra request fields sent by its clients are ignored.

use metaflow_actors::querier::top::ServiceStats;
use serde::{Deserialize, Serialize};

/// A SQL query.
#[derive(Debug, Default, Serialize, Deserialize)]
#[serde(default)]
pub(crate) struct QueryRequest {
    pub(crate) db: String,
    pub(crate) sql: String,
    /// IANA time zone for dates in the query. Empty means UTC.
    pub(crate) timezone: String,
}

/// The envelope of a successful trace or profile response.
#[derive(Debug, Serialize, Deserialize)]
#[serde(rename_all = "UPPERCASE")]
pub(crate) struct Success<T> {
    opt_status: String,
    description: String,
    pub(crate) data: T,
}

#[derive(Debug, Default, Serialize, Deserialize)]
#[serde(default)]
pub(crate) struct TraceRequest {
    /// A row ID or a trace ID. Takes precedence over `trace_id`.
    #[serde(rename = "_id")]
    pub(crate) id: String,
    pub(crate) trace_id: String,
    /// Unix seconds.
    pub(crate) time_start: Option<u64>,
    pub(crate) time_end: Option<u64>,
}

/// A span tree. `R` holds the columns of a span's row. `rounds` and `cut` are our extensions.
#[derive(Debug, Serialize, Deserialize)]
pub(crate) struct TraceTree<R> {
    pub(crate) services: Vec<ServiceTime>,
    /// Each span follows its parent.
    pub(crate) tracing: Vec<TraceSpan<R>>,
    /// Number of lookup rounds that found new rows.
    pub(crate) rounds: usize,
    /// Whether a limit was hit, so that spans may be missing.
    #[serde(rename = "cut")]
    pub(crate) truncated: bool,
}

/// The self time of all spans of a service.
#[derive(Debug, Serialize, Deserialize)]
pub(crate) struct ServiceTime {
    pub(crate) service_uid: String,
    pub(crate) service_uname: String,
    pub(crate) duration: u64,
    /// A percentage with two decimals.
    pub(crate) duration_ratio: String,
}

/// Times are in microseconds. `reason` and `gap` are our extensions.
#[derive(Debug, Default, Serialize, Deserialize)]
pub(crate) struct TraceSpan<R> {
    /// The span's index in the tree.
    pub(crate) id: usize,
    /// -1 for a root.
    pub(crate) parent_id: i64,
    /// How the span was linked to its parent.
    pub(crate) reason: Option<String>,
    #[serde(rename = "childs")]
    pub(crate) children: Vec<usize>,
    pub(crate) level: usize,
    #[serde(rename = "_id")]
    pub(crate) row_id: String,
    pub(crate) tap_side: String,
    pub(crate) start_time_us: u64,
    pub(crate) end_time_us: u64,
    pub(crate) duration: u64,
    #[serde(rename = "selftime")]
    pub(crate) self_time: u64,
    pub(crate) gap: u64,
    pub(crate) service_uname: String,
    #[serde(flatten)]
    pub(crate) row: R,
}

#[derive(Debug, Default, Serialize, Deserialize)]
#[serde(default)]
pub(crate) struct ProfileRequest {
    /// The process name, or empty for all processes.
    pub(crate) app_service: String,
    pub(crate) profile_event_type: String,
    /// An additional SQL condition on tags.
    pub(crate) tag_filter: String,
    /// Unix seconds.
    #[serde(alias = "start")]
    pub(crate) time_start: Option<u64>,
    #[serde(alias = "end")]
    pub(crate) time_end: Option<u64>,
}

/// A call tree. Times are in microseconds. `cut` is our extension.
#[derive(Debug, Default, Serialize, Deserialize)]
pub(crate) struct Profile {
    pub(crate) functions: Vec<String>,
    pub(crate) function_types: Vec<String>,
    /// Self time and total time of each function.
    pub(crate) function_values: Table<(u64, u64)>,
    /// Function index, parent node (-1 for the root), self time and total time. Parents come first.
    pub(crate) node_values: Table<(usize, i64, u64, u64)>,
    /// Whether stacks were dropped because of the limit.
    #[serde(rename = "cut")]
    pub(crate) truncated: bool,
}

#[derive(Debug, Default, Serialize, Deserialize)]
pub(crate) struct Table<R> {
    pub(crate) columns: Vec<String>,
    pub(crate) values: Vec<R>,
}

#[derive(Debug, Deserialize)]
#[serde(default)]
pub(crate) struct TopRequest {
    /// The time window.
    pub(crate) seconds: u32,
}

#[derive(Debug, Serialize, Deserialize)]
pub(crate) struct TopResponse {
    pub(crate) seconds: u32,
    /// Busiest first.
    pub(crate) services: Vec<ServiceStats>,
}

impl<T> Success<T> {
    pub(crate) fn new(data: T) -> Self {
        Self { opt_status: "SUCCESS".to_owned(), description: String::new(), data }
    }
}

impl<R> Table<R> {
    pub(crate) fn new(columns: &[&str], values: impl Iterator<Item = R>) -> Self {
        Self { columns: columns.iter().map(ToString::to_string).collect(), values: values.collect() }
    }
}

impl TraceRequest {
    pub(crate) const PATH: &str = "/v1/stats/querier/L7FlowTracing";
}

impl ProfileRequest {
    pub(crate) const PATH: &str = "/v1/profile/ProfileTracing";
}

impl TopRequest {
    pub(crate) const PATH: &str = "/v1/top";
    /// Longer windows would scan too much of the request log on every refresh.
    pub(crate) const SECONDS_MAX: u32 = 3_600;
}

impl Default for TopRequest {
    fn default() -> Self {
        Self { seconds: 60 }
    }
}

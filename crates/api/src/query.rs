//! Requests and responses of the query, trace, profile and top endpoints.
//!
//! Except for top, the formats are DeepFlow's. Extra request fields sent by its clients are ignored.

use std::collections::{BTreeMap, BTreeSet};

use serde::{Deserialize, Serialize};
use serde_json::Value;
use utoipa::openapi::schema::{ArrayBuilder, ArrayItems, Object, ObjectBuilder, Schema, Type};
use utoipa::{IntoParams, PartialSchema, ToSchema};

use crate::OptStatus;
use crate::names::named_enum;

/// A SQL query.
#[derive(Debug, Default, Serialize, Deserialize, IntoParams, ToSchema)]
#[serde(default)]
pub struct QueryRequest {
    pub db: String,
    #[param(required = true)]
    pub sql: String,
    /// IANA time zone for dates in the query. Empty means UTC.
    pub timezone: String,
    /// `json`, `csv` or `parquet`. Empty means the one in the `Accept` header, or else JSON.
    pub format: String,
}

/// A successful query. Each row is an array with one value per column.
#[derive(Debug, Serialize, Deserialize, ToSchema)]
pub struct QueryResponse<R> {
    /// Always `SUCCESS`.
    #[serde(rename = "OPT_STATUS")]
    pub opt_status: OptStatus,
    /// Notes on how to interpret the result.
    #[serde(rename = "DESCRIPTION")]
    pub description: String,
    #[schema(inline)]
    pub result: ResultSet<R>,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub partial: Option<Partial>,
    /// The Unix second at which request and flow counts and all rates end, if the query's range ends later.
    /// The rows of the last seconds are still on their way.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub counted_until: Option<u32>,
    /// The Unix second from which request and flow counts are provisional: until their minute has closed,
    /// they may miss what only one side observed, but they include nothing twice. It is earlier while the
    /// rollups may lack late rows that this node has received.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub provisional_since: Option<u32>,
}

/// Marks a result that lacks the data of some stores, or whose rollups are behind. It also says that storage
/// is behind, unless the response's notes do. Complete results do not have it.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub struct Partial {
    /// The regions whose data is missing, wholly or in part. Empty if they have no names.
    pub missing_regions: Vec<String>,
    /// A sentence for the user.
    pub message: String,
}

#[derive(Debug, Serialize, Deserialize, ToSchema)]
pub struct ResultSet<R> {
    pub columns: Vec<String>,
    #[schema(inline)]
    pub values: Vec<R>,
    pub schemas: Vec<ColumnSchema>,
}

/// A decoded row of a query result.
#[derive(Debug, Serialize, Deserialize, ToSchema)]
pub struct ResultRow(pub Vec<Value>);

/// Metadata for a result column.
#[derive(Debug, Clone, Default, PartialEq, Serialize, Deserialize, ToSchema)]
#[serde(default)]
pub struct ColumnSchema {
    /// 0 for a tag, 1 for a metric.
    pub r#type: u8,
    pub label_type: LabelType,
    pub value_type: String,
    pub unit: String,
    /// Always empty. DeepFlow's clients expect this field.
    pub pre_as: String,
}

/// The envelope of a successful trace or profile response.
#[derive(Debug, Serialize, Deserialize, ToSchema)]
#[serde(rename_all = "UPPERCASE")]
pub struct Success<T> {
    pub opt_status: OptStatus,
    pub description: String,
    #[schema(inline)]
    pub data: T,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[serde(rename = "partial")]
    pub partial: Option<Partial>,
}

#[derive(Debug, Default, Serialize, Deserialize, ToSchema)]
#[serde(default)]
pub struct TraceRequest {
    /// A row ID or a trace ID. Takes precedence over `trace_id`.
    #[serde(rename = "_id")]
    pub id: String,
    pub trace_id: String,
    /// Unix seconds.
    pub time_start: Option<u64>,
    pub time_end: Option<u64>,
}

/// A span tree. Times are in microseconds. `rounds` and `truncated` extend DeepFlow's format.
#[derive(Debug, Serialize, Deserialize, ToSchema)]
pub struct TraceTree<R> {
    pub services: Vec<ServiceTime>,
    /// Each span follows its parent, and includes the columns of its row in `l7_flow_log`.
    #[schema(inline)]
    pub tracing: Vec<TraceSpan<R>>,
    /// Number of lookup rounds that found new rows.
    pub rounds: usize,
    /// Whether a limit was hit, so that spans may be missing.
    pub truncated: bool,
}

/// The self time of all spans of a service.
#[derive(Debug, Serialize, Deserialize, ToSchema)]
pub struct ServiceTime {
    pub service_uid: String,
    pub service_uname: String,
    pub duration: u64,
    /// A percentage with two decimals.
    pub duration_ratio: String,
}

/// Times are in microseconds. `reason` and `gap` extend DeepFlow's format.
#[derive(Debug, Default, Serialize, Deserialize, ToSchema)]
pub struct TraceSpan<R> {
    /// The span's index in the tree.
    pub id: usize,
    /// -1 for a root.
    pub parent_id: i64,
    /// How the span was linked to its parent.
    pub reason: Option<LinkReason>,
    #[serde(rename = "childs")]
    pub children: Vec<usize>,
    pub level: usize,
    #[serde(rename = "_id")]
    pub row_id: String,
    pub tap_side: String,
    pub start_time_us: u64,
    pub end_time_us: u64,
    pub duration: u64,
    #[serde(rename = "selftime")]
    pub self_time: u64,
    pub gap: u64,
    pub service_uname: String,
    #[serde(flatten)]
    #[schema(inline)]
    pub row: R,
}

/// The columns of a span's row in `l7_flow_log`.
#[derive(Debug, Default, Serialize, Deserialize, ToSchema)]
pub struct SpanRow {
    pub l7_protocol: String,
    pub request_type: String,
    pub request_resource: String,
    pub response_status: u8,
    pub response_code: i32,
    /// All other columns.
    #[serde(flatten)]
    pub other_columns: BTreeMap<String, Value>,
}

#[derive(Debug, Default, Serialize, Deserialize, IntoParams, ToSchema)]
#[serde(default)]
pub struct ProfileRequest {
    /// The name of a process or service, or empty for all processes.
    pub app_service: String,
    /// `on-cpu` or `off-cpu`.
    pub profile_event_type: String,
    /// An additional SQL condition on tags.
    pub tag_filter: String,
    /// Likewise in the filter syntax, such as `host=web-1 namespace=shop`.
    pub filter: String,
    /// Unix seconds.
    #[serde(alias = "start")]
    pub time_start: Option<u64>,
    #[serde(alias = "end")]
    pub time_end: Option<u64>,
}

/// A call tree. Times are in microseconds. `truncated` and `hints` extend DeepFlow's format.
#[derive(Debug, Default, Serialize, Deserialize, ToSchema)]
pub struct Profile {
    pub functions: Vec<String>,
    pub function_types: Vec<String>,
    /// Self time and total time of each function.
    #[schema(schema_with = integer_table::<2>)]
    pub function_values: Table<(u64, u64)>,
    /// Function index, parent node (-1 for the root), self time and total time. Parents come first.
    #[schema(schema_with = integer_table::<4>)]
    pub node_values: Table<(usize, i64, u64, u64)>,
    /// Whether stacks were dropped because of the limit.
    pub truncated: bool,
    /// How to get names for code that has none. Backticks enclose commands and settings.
    #[serde(default)]
    #[schema(required)]
    pub hints: Vec<String>,
}

#[derive(Debug, Default, Serialize, Deserialize)]
pub struct Table<R> {
    pub columns: Vec<String>,
    pub values: Vec<R>,
}

/// The schema of a [`Table`] whose rows are tuples of `N` integers.
fn integer_table<const N: usize>() -> ObjectBuilder {
    let integer = Schema::Object(Object::with_type(Type::Integer));
    let row = ArrayBuilder::new().items(ArrayItems::False).prefix_items(vec![integer; N]);
    ObjectBuilder::new()
        .property("columns", Vec::<String>::schema())
        .property("values", ArrayBuilder::new().items(row))
        .required("columns")
        .required("values")
}

#[derive(Debug, Serialize, Deserialize, IntoParams)]
#[serde(default)]
pub struct TopRequest {
    /// The time window, up to 3,600. Default: 60.
    pub seconds: u32,
    /// Its end in Unix seconds. Default: the latest second that is stored.
    pub until: Option<u32>,
}

#[derive(Debug, Default, Serialize, Deserialize, ToSchema)]
pub struct TopResponse {
    /// The time that the counts cover. It leaves out the time before the first data.
    pub seconds: u32,
    /// The Unix second at which they end.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub counted_until: Option<u32>,
    /// The Unix second from which they may be too low, until their minute has closed.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub provisional_since: Option<u32>,
    /// Busiest first.
    pub services: Vec<ServiceStats>,
    /// Caveats, such as that some requests may count twice, or that late ones may not count yet.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub warning: Option<String>,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub partial: Option<Partial>,
}

/// Statistics for one service and protocol.
#[derive(Debug, Clone, Default, PartialEq, Serialize, Deserialize, ToSchema)]
pub struct ServiceStats {
    /// The service's name or address. Empty if unknown.
    pub service: String,
    pub protocol: String,
    pub requests: u64,
    /// Includes timeouts.
    pub errors: u64,
    /// Requests that have been in flight for a while.
    pub pending: u64,
    pub p50_us: Option<f64>,
    pub p95_us: Option<f64>,
    pub callers: BTreeSet<String>,
    /// The service has encrypted connections, and none of its requests can be parsed.
    pub is_unparsed: bool,
}

named_enum! {
    /// Why a span is the child of another.
    LinkReason {
        /// The same request, observed closer to its client.
        TcpSequence = "tcp_seq",
        /// The process sent it while handling the parent, according to the syscall correlation IDs.
        SystemCall = "syscall",
        /// A heuristic for threads that multiplex requests: the parent is what the thread read last, and
        /// contains the child in time.
        EventLoop = "event_loop",
        /// The sender gave the other span's ID as its parent.
        ParentSpanId = "parent_span_id",
        /// Both have the same span ID.
        SpanId = "span_id",
        /// An application's server span began during this request, on the same connection.
        Connection = "connection",
        /// A proxy put the same X-Request-ID in both.
        XRequestId = "x_request_id",
        /// Same trace ID, the parent's server is the child's client, and the parent contains the child in
        /// time.
        TraceId = "trace_id",
    }
}

named_enum! {
    /// The role of a result column.
    #[derive(Default)]
    LabelType {
        #[default]
        Tag = "tag",
        Time = "time",
        Metric = "metric",
    }
}

impl<T> Success<T> {
    pub fn new(data: T, partial: Option<Partial>) -> Self {
        Self { opt_status: OptStatus::Success, description: String::new(), data, partial }
    }
}

impl<R> Table<R> {
    pub fn new(columns: &[&str], values: impl Iterator<Item = R>) -> Self {
        Self { columns: columns.iter().map(ToString::to_string).collect(), values: values.collect() }
    }
}

impl TopRequest {
    /// Longer windows would read too many per-second rows on every refresh.
    pub const SECONDS_MAX: u32 = 3_600;
}

impl Default for TopRequest {
    fn default() -> Self {
        Self { seconds: 60, until: None }
    }
}

/// Whether a service has a name rather than just an address.
pub fn is_service_name(service: &str) -> bool {
    !service.is_empty() && service.parse::<std::net::IpAddr>().is_err()
}

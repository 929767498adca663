//! The explorer of requests, spans and logs. Fields are named as in a filter, such as `server` or
//! `k8s.label.app`.

pub mod errors;
pub mod filter;
pub mod inventory;

use serde::{Deserialize, Serialize};
use serde_json::Value;
use utoipa::ToSchema;

use crate::common::{Caveats, PageRequest};
use crate::names::named_enum;
use crate::patterns::LogPattern;

/// What the paths of these endpoints start with. All of them only read.
pub const PREFIX: &str = "/v1/explore/";

/// A result with what it is subject to.
#[derive(Debug, Serialize, Deserialize, ToSchema)]
pub struct Explored<T> {
    #[serde(flatten)]
    #[schema(inline)]
    pub result: T,
    #[serde(flatten)]
    pub caveats: Caveats,
}

named_enum! {
    /// A kind of rows, and their table in SQL.
    #[derive(Default)]
    Signal {
        #[default]
        Requests = "requests",
        Spans = "spans",
        Logs = "logs",
    }
}

/// The rows that a request is about.
#[derive(Debug, Clone, Default, Serialize, Deserialize, ToSchema)]
pub struct RowSelection {
    pub signal: Signal,
    #[serde(flatten)]
    pub page: PageRequest,
    /// Only the log records of this pattern.
    #[serde(default)]
    pub pattern: String,
    /// A further condition in SQL.
    #[serde(default)]
    pub condition: String,
    #[serde(default)]
    pub area: Option<ChartArea>,
}

/// A part of a chart.
#[derive(Debug, Clone, Copy, Default, Serialize, Deserialize, ToSchema)]
#[serde(default)]
pub struct ChartArea {
    /// Unix seconds. This bound and `least` are inclusive, and the other two exclusive.
    pub from: Option<u32>,
    pub to: Option<u32>,
    /// Durations in microseconds.
    pub least: Option<u64>,
    pub most: Option<u64>,
    pub only_errors: bool,
}

#[derive(Debug, Clone, Default, Serialize, Deserialize, ToSchema)]
pub struct ListRequest {
    #[serde(flatten)]
    pub selection: RowSelection,
    pub fields: Vec<String>,
    /// `time`, `duration` or `size`, after `-` for descending order. Default: `-time`.
    #[serde(default)]
    pub order: String,
    /// The `next` of the previous page.
    #[serde(default)]
    pub start: String,
    /// Lists the rows before and after the one with this ID instead, the newest first.
    #[serde(default)]
    pub around: String,
    /// Default: 200.
    #[serde(default)]
    pub limit: Option<u64>,
}

#[derive(Debug, Default, Serialize, Deserialize, ToSchema)]
pub struct RowList {
    pub rows: Vec<ListedRow>,
    /// Where the next page starts, if there is one. With a limit of 10,000, that is at this page's last row.
    pub next: Option<String>,
    /// With `around`, the ID of a row that is newer than all of these.
    pub newer: Option<String>,
    /// Returns each row's time and values.
    pub sql: String,
}

#[derive(Debug, Clone, Default, PartialEq, Serialize, Deserialize, ToSchema)]
pub struct ListedRow {
    /// Copies of a span or log record that was delivered twice share it, as may requests that look alike.
    pub id: String,
    /// Unix microseconds.
    pub time: u64,
    /// The ID that opens its trace, if it has one.
    pub trace: String,
    /// One for each of the `fields`.
    pub values: Vec<Value>,
}

#[derive(Debug, Clone, Default, Serialize, Deserialize, ToSchema)]
pub struct RowRequest {
    /// Its filter decides which side's observation of a request is shown. The range does not matter.
    #[serde(flatten)]
    pub selection: RowSelection,
    pub id: String,
}

#[derive(Debug, Default, Serialize, Deserialize, ToSchema)]
pub struct FoundRow {
    pub row: Option<RowDetails>,
    pub sql: String,
}

#[derive(Debug, Default, Serialize, Deserialize, ToSchema)]
pub struct RowDetails {
    /// Unix microseconds.
    pub time: u64,
    pub trace: String,
    /// The tags, attributes and labels that are set, and the fields of a log record in JSON.
    pub fields: Vec<RowField>,
    /// A log record's.
    pub body: Option<String>,
    /// A span's, each with a `name` and `attributes`.
    pub events: Vec<Value>,
}

#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub struct RowField {
    pub name: String,
    pub value: String,
}

/// Rows over time: requests and spans by duration, and log records by level.
#[derive(Debug, Default, Serialize, Deserialize, ToSchema)]
pub struct RowChart {
    /// The start of each bucket, in Unix seconds.
    pub times: Vec<u32>,
    /// The buckets' width in seconds.
    pub width: u32,
    /// This and the next two have a number for each bucket.
    pub totals: Vec<u64>,
    pub errors: Vec<u64>,
    /// Empty except for logs.
    pub warnings: Vec<u64>,
    pub heat: Option<HeatMap>,
    /// If many rows have to be read, the share of them that pass the filter.
    pub share: Option<f64>,
    /// With `limit_scan`, the length of the range's end, if only that was read.
    pub part_seconds: Option<u32>,
    pub sql: String,
    /// A query for a dashboard or an alerting rule to start from.
    pub panel_sql: String,
}

#[derive(Debug, Default, PartialEq, Serialize, Deserialize, ToSchema)]
pub struct HeatMap {
    /// The bounds of the durations in microseconds.
    pub edges: Vec<u64>,
    /// For each bucket, the rows between each two edges.
    pub counts: Vec<Vec<u64>>,
    /// Whether it is drawn from histograms, which leave out probes.
    pub is_estimated: bool,
    /// Whether it has the durations that clients measured.
    pub is_client_side: bool,
}

#[derive(Debug, Clone, Default, Serialize, Deserialize, ToSchema)]
pub struct GroupingRequest {
    #[serde(flatten)]
    pub selection: RowSelection,
    pub fields: Vec<String>,
    /// For groups: a field of theirs, after `-` for descending order. Default: `-count`.
    #[serde(default)]
    pub order: String,
}

#[derive(Debug, Default, Serialize, Deserialize, ToSchema)]
pub struct Facets {
    pub facets: Vec<Facet>,
}

#[derive(Debug, Default, Serialize, Deserialize, ToSchema)]
pub struct Facet {
    pub field: String,
    /// The name in a filter that selects exactly the rows of a value.
    pub tag: String,
    /// The 20 most frequent.
    pub values: Vec<FacetValue>,
    pub has_more: bool,
    pub sql: String,
}

#[derive(Debug, Serialize, Deserialize, ToSchema)]
pub struct FacetValue {
    pub value: String,
    pub count: u64,
}

#[derive(Debug, Default, Serialize, Deserialize, ToSchema)]
pub struct RowGroups {
    /// The first 500.
    pub groups: Vec<RowGroup>,
    /// For each of the `fields`, the name in a filter that selects exactly the rows of a value.
    pub tags: Vec<String>,
    pub has_more: bool,
    pub sql: String,
}

/// Durations are in microseconds. Log records have none.
#[derive(Debug, Default, Serialize, Deserialize, ToSchema)]
pub struct RowGroup {
    /// One for each of the `fields`.
    pub values: Vec<String>,
    pub count: u64,
    pub errors: u64,
    pub p50: Option<f64>,
    pub p95: Option<f64>,
    pub p99: Option<f64>,
    pub total: Option<f64>,
}

/// What sets a selection's `area` apart from its other rows, in random samples of both.
#[derive(Debug, Default, Serialize, Deserialize, ToSchema)]
pub struct AreaComparison {
    /// The largest first.
    pub differences: Vec<Difference>,
    /// How many were examined.
    pub fields: usize,
    /// The sizes of the samples, of up to 1,000 rows.
    pub selected: usize,
    pub rest: usize,
    pub is_comparable: bool,
    /// Each returns a sample.
    pub sql: Vec<String>,
}

#[derive(Debug, Clone, PartialEq, Serialize, Deserialize, ToSchema)]
pub struct Difference {
    pub field: String,
    /// Or a threshold, such as `> 95`.
    pub value: String,
    /// A filter for the rows that have it. Empty if none can name the field.
    pub term: String,
    /// Their share of the area, and of the other rows.
    pub selected: f64,
    pub rest: f64,
}

#[derive(Debug, Default, Serialize, Deserialize, ToSchema)]
pub struct PatternList {
    /// The most frequent first.
    pub patterns: Vec<LogPattern>,
}

/// A list in the query languages.
#[derive(Debug, Default, Serialize, Deserialize, ToSchema)]
pub struct Translation {
    pub sql: String,
    /// Its selection, apart from times, in LogQL for logs, and otherwise in TraceQL.
    pub query: String,
    /// The terms that this language has no equivalent of.
    pub omitted: Vec<String>,
}

//! The pages about services: their list, the map, Overview, and each service's own.

use std::collections::BTreeMap;

use serde::{Deserialize, Serialize};
use utoipa::{IntoParams, ToSchema};

use crate::common::Caveats;
use crate::names::named_enum;

/// What one of these endpoints returns.
#[derive(Debug, Serialize, Deserialize, ToSchema)]
pub struct Page<T> {
    #[serde(flatten)]
    #[schema(inline)]
    pub content: T,
    /// A SQL query with the same figures.
    pub sql: String,
    /// Set if `limit_scan` has cut the range to this many seconds at its end.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub part_seconds: Option<u32>,
    #[serde(flatten)]
    #[schema(inline)]
    pub caveats: Caveats,
}

/// Some requests, each counted once.
#[derive(Debug, Clone, Default, PartialEq, Serialize, Deserialize, ToSchema)]
pub struct RequestFigures {
    pub requests: u64,
    /// Requests per second.
    pub rate: f64,
    pub client_errors: u64,
    pub server_errors: u64,
    pub timeouts: u64,
    /// Percentiles of the latency in whole microseconds. Null without any response.
    pub p50_us: Option<f64>,
    pub p95_us: Option<f64>,
    pub p99_us: Option<f64>,
}

#[derive(Debug, Serialize, Deserialize, ToSchema)]
pub struct ServiceList {
    /// Busiest first.
    pub services: Vec<ServiceSummary>,
    /// Whether percentiles come from single requests. Those from histograms are within 9%.
    pub is_latency_exact: bool,
    /// Set if the callers are only those of this many seconds at the end of the range.
    pub callers_seconds: Option<u32>,
}

#[derive(Debug, Serialize, Deserialize, ToSchema)]
pub struct ServiceSummary {
    /// Its display name or address. Empty if unknown.
    pub name: String,
    pub figures: RequestFigures,
    /// Up to three, the most used first.
    pub protocols: Vec<String>,
    /// Whether any request waited 10 seconds or more for a response.
    pub has_pending: bool,
    /// The start of the minute with its last request, in Unix seconds.
    pub last_minute: u32,
    /// Those with requests in the last five closed minutes of the range.
    pub instances: u64,
    /// The three busiest.
    pub callers: Vec<String>,
    pub callers_count: usize,
    /// The rate in up to 31 steps. Only the 300 busiest services have it.
    pub rates: Vec<f64>,
}

#[derive(Debug, Serialize, Deserialize, ToSchema)]
pub struct ActiveServices {
    /// Busiest first.
    pub services: Vec<ActiveService>,
}

#[derive(Debug, Serialize, Deserialize, ToSchema)]
pub struct ActiveService {
    pub name: String,
    /// When it had requests, the oldest first. The resolution is a minute, or more in long ranges.
    pub periods: Vec<crate::incidents::Period>,
}

#[derive(Debug, Default, Serialize, Deserialize, IntoParams)]
#[serde(default)]
pub struct MapParams {
    /// `service`, `namespace`, `unit`, `host`, `cluster`, `zone`, `region`, or an attribute such as
    /// `k8s.label.team`. Default: the first of those that has at most 100 values, and more than one.
    pub group: String,
}

#[derive(Debug, Serialize, Deserialize, ToSchema)]
pub struct ServiceMap {
    /// What the calls are grouped by.
    pub group: String,
    /// The groupings that have values, without attributes.
    pub groups: Vec<String>,
    /// The attributes that it can also be grouped by.
    pub attributes: Vec<String>,
    /// Busiest first, as their clients observed them.
    pub calls: Vec<MapCall>,
}

#[derive(Debug, Serialize, Deserialize, ToSchema)]
pub struct MapCall {
    /// Empty for those without a value.
    pub client: String,
    pub server: String,
    /// The most used.
    pub protocol: String,
    pub figures: RequestFigures,
}

#[derive(Debug, Default, Serialize, Deserialize, IntoParams)]
pub struct ServiceParams {
    /// The service's name. Without qualifiers, it means all services that share it.
    pub name: String,
}

#[derive(Debug, Default, Serialize, Deserialize, IntoParams)]
pub struct TrafficParams {
    /// The name of a service, or a value of `group`.
    pub name: String,
    /// As for the map. Default: `service`.
    pub group: Option<String>,
    /// Reports the requests as their clients observed them.
    #[serde(default)]
    #[param(required = false)]
    pub as_clients: bool,
}

#[derive(Debug, Serialize, Deserialize, ToSchema)]
pub struct ServiceTraffic {
    /// It received no requests, so these are the ones that it sent.
    pub is_outbound: bool,
    /// Whether the latency is the one that clients measured.
    pub is_client_side: bool,
    pub is_latency_exact: bool,
    /// One for each step, the oldest first.
    pub points: Vec<TrafficPoint>,
    /// Empty unless a request to it waited 10 seconds or more.
    pub pending: Vec<PendingPoint>,
    pub charts: ChartQueries,
}

#[derive(Debug, Serialize, Deserialize, ToSchema)]
pub struct TrafficPoint {
    /// The start of the step, in Unix seconds.
    pub time: u32,
    pub figures: RequestFigures,
}

#[derive(Debug, Serialize, Deserialize, ToSchema)]
pub struct PendingPoint {
    pub time: u32,
    /// The peak or, in a range of over six hours, the average.
    pub pending: u64,
}

/// SQL for dashboards and alerts, with their macros in place of the range and the step.
#[derive(Debug, Serialize, Deserialize, ToSchema)]
pub struct ChartQueries {
    pub requests: String,
    pub errors: String,
    pub latency: String,
    pub pending: String,
}

#[derive(Debug, Serialize, Deserialize, IntoParams)]
pub struct DetailsParams {
    /// The service's name.
    pub name: String,
    #[param(inline)]
    pub by: DetailKind,
}

#[derive(Debug, Serialize, Deserialize, ToSchema)]
pub struct ServiceDetails {
    /// Busiest first.
    pub rows: Vec<ServiceDetail>,
}

#[derive(Debug, Serialize, Deserialize, ToSchema)]
pub struct ServiceDetail {
    /// An endpoint has `endpoint` and `method`, and a caller or callee `service`. An instance has `host`,
    /// `pod`, `container`, `ip`, `port` and, if its spans name it, `instance`.
    pub tags: BTreeMap<String, String>,
    pub figures: RequestFigures,
    /// The requests that waited 10 seconds or more: the peak or, in a range of over six hours, the average.
    pub pending: u64,
}

#[derive(Debug, Serialize, Deserialize, ToSchema)]
pub struct ServiceTags {
    pub tags: Vec<ServiceTag>,
}

#[derive(Debug, PartialEq, Serialize, Deserialize, ToSchema)]
pub struct ServiceTag {
    /// Such as `pod_ns`, or a set of labels such as `k8s.label`.
    pub tag: String,
    /// The label, in such a set. Those with more than three values are left out.
    pub label: Option<String>,
    /// That of the busiest instances first.
    pub values: Vec<String>,
}

/// The TCP connections to a service.
#[derive(Debug, Default, Serialize, Deserialize, ToSchema)]
pub struct ServiceNetwork {
    pub bytes_per_second: Option<f64>,
    pub connections: u64,
    /// The mean time of a handshake.
    pub connect_us: Option<f64>,
    /// The share of the packets, from 0 to 1.
    pub retransmitted: Option<f64>,
    pub connect_timeouts: u64,
    pub client_resets: u64,
    /// Includes refused connections.
    pub server_resets: u64,
}

named_enum! {
    /// What a service's requests are grouped by.
    DetailKind {
        Endpoint = "endpoint",
        Instance = "instance",
        Caller = "caller",
        Callee = "callee",
    }
}

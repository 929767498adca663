//! What there is: names, environments, kinds of data, profiled processes, and the tags of an observation.

use std::collections::BTreeMap;

use serde::{Deserialize, Serialize};
use utoipa::ToSchema;

use crate::common::PageRequest;
use crate::names::named_enum;

#[derive(Debug, Serialize, Deserialize, ToSchema)]
pub struct SearchRequest {
    /// A part of a name, in any case.
    pub text: String,
}

#[derive(Debug, Serialize, Deserialize, ToSchema)]
pub struct SearchResult {
    /// Up to six of each kind, the closest first.
    pub hits: Vec<SearchHit>,
    pub has_more: bool,
}

#[derive(Debug, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub struct SearchHit {
    pub kind: HitKind,
    pub name: String,
}

named_enum! {
    /// What has the name.
    HitKind {
        Service = "service",
        Pod = "pod",
        Host = "host",
        /// A sender of logs that serves no requests, or has only just begun to.
        Sender = "sender",
    }
}

#[derive(Debug, Serialize, Deserialize, ToSchema)]
pub struct Namespaces {
    pub namespaces: Vec<Namespace>,
}

#[derive(Debug, Serialize, Deserialize, ToSchema)]
pub struct Namespace {
    pub environment: String,
    pub namespace: String,
}

#[derive(Debug, Serialize, Deserialize, ToSchema)]
pub struct ArrivalsRequest {
    /// Only the last seconds count. Default: all stored data.
    #[serde(default)]
    pub last: Option<u32>,
}

#[derive(Debug, Serialize, Deserialize, ToSchema)]
pub struct Arrivals {
    /// Those of `application`, `spans`, `logs` and `samples` that have rows.
    pub tables: Vec<String>,
}

#[derive(Debug, Default, Serialize, Deserialize, ToSchema)]
pub struct ProfiledRequest {
    #[serde(flatten)]
    pub page: PageRequest,
    /// `on-cpu` or `off-cpu`.
    pub event: String,
    /// That of a process or service. Default: all.
    #[serde(default)]
    pub name: String,
    /// For the list, the field to group by. Default: `app_service`, the process.
    #[serde(default)]
    pub group: String,
}

#[derive(Debug, Serialize, Deserialize, ToSchema)]
pub struct ProfiledList {
    /// The busiest 1,000.
    pub rows: Vec<Profiled>,
    /// How much of the range has samples of any process. The averages are over this time.
    pub seconds: u32,
    pub sql: String,
}

#[derive(Debug, Serialize, Deserialize, ToSchema)]
pub struct Profiled {
    pub name: String,
    /// The average number that were running or waiting.
    pub threads: f64,
    pub processes: u64,
    pub hosts: u64,
}

#[derive(Debug, Serialize, Deserialize, ToSchema)]
pub struct ProfiledChart {
    /// The start of each complete bucket, in Unix seconds.
    pub times: Vec<u32>,
    /// The average number that were running or waiting.
    pub threads: Vec<f64>,
    pub sql: String,
    /// A query for a dashboard or an alerting rule to start from.
    pub panel_sql: String,
}

#[derive(Debug, Serialize, Deserialize, ToSchema)]
pub struct ObservationRequest {
    /// The `_id` of a row in a trace.
    pub id: String,
    /// That row's end, in Unix microseconds.
    pub end_time: u64,
    /// Also looks for log records with this trace ID, from and until these Unix seconds.
    #[serde(default)]
    pub trace_id: String,
    #[serde(default)]
    pub logs_from: u32,
    #[serde(default)]
    pub logs_to: u32,
    /// The service that the observation belongs to.
    #[serde(default)]
    pub service: String,
}

#[derive(Debug, Serialize, Deserialize, ToSchema)]
pub struct ObservationTags {
    /// Those that a trace does not include, such as `pod_1` and `user_agent`.
    pub tags: BTreeMap<String, String>,
    pub has_logs: bool,
    /// Whether any of those log records is the `service`'s.
    pub has_own_logs: bool,
}

/// A request from the live stream.
#[derive(Debug, Serialize, Deserialize, ToSchema)]
pub struct LiveRequestKey {
    /// Unix microseconds.
    pub start_time: u64,
    pub client_port: u16,
    pub req_tcp_seq: u32,
    pub request_id: u64,
}

#[derive(Debug, Serialize, Deserialize, ToSchema)]
pub struct StoredRequest {
    /// The row ID that opens its trace, once it is stored.
    pub id: Option<String>,
}

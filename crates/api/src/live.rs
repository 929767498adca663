//! The stream of live requests.

use std::collections::BTreeMap;

use metaflow_schema::enums::ResponseStatus;
use serde::{Deserialize, Serialize};
use utoipa::{IntoParams, ToSchema};

use crate::names::by_name;

/// Selects requests. All given conditions must match.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize, IntoParams)]
#[serde(default, deny_unknown_fields)]
pub struct LiveFilter {
    /// Name or address of the server.
    pub to: Option<String>,
    /// Name or address of the client.
    pub from: Option<String>,
    pub protocol: Option<String>,
    /// ok, error, timeout, or a status name.
    pub status: Option<String>,
    /// The agent ID.
    pub agent: Option<u32>,
    /// Terms such as `code=5xx duration>1s`; see `docs/filters.md`.
    pub filter: Option<String>,
    /// Ignores the filter's invalid terms instead of refusing them.
    pub lenient: Option<bool>,
}

/// A line of the stream.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize, ToSchema)]
#[serde(untagged)]
pub enum LiveLine {
    Notice(Notice),
    Request(Box<ObservedRequest>),
}

/// A line that is not a request.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize, ToSchema)]
#[serde(rename_all = "snake_case")]
pub enum Notice {
    /// Requests dropped because they arrived faster than they were read.
    Dropped { node_id: u16, requests: u64 },
    /// A node that is currently unreachable.
    Missing { node_id: u16, address: String, reason: String },
    /// A keepalive on an idle stream.
    Alive {},
}

/// A request as one line of JSON.
#[derive(Debug, Clone, Default, PartialEq, Serialize, Deserialize, ToSchema)]
#[serde(default)]
pub struct ObservedRequest {
    /// Unix time in microseconds.
    pub time: u64,
    pub node_id: u16,
    pub agent_id: u32,
    pub from: String,
    pub to: String,
    pub client: String,
    pub server: String,
    pub observation_point: String,
    pub protocol: String,
    pub request_type: String,
    pub request_domain: String,
    pub endpoint: String,
    pub resource: String,
    pub status: RequestStatus,
    pub code: i32,
    pub exception: String,
    pub duration_us: u64,
    pub trace_id: String,
    pub attributes: BTreeMap<String, String>,
    /// Together with the addresses, these identify a request across all its observations.
    pub req_tcp_seq: u32,
    pub request_id: u64,
}

by_name! {
    /// The outcome of an observed request.
    RequestStatus(ResponseStatus), default: Unknown
}

//! The node's HTTP API as types, shared by the node and its clients.
//!
//! [`endpoints`] ties each path to its parameters and response, and [`openapi()`] is derived from that list.
//! Missing response fields take their default, so that adjacent releases can read each other's responses.
//! An unknown enum value is an error, so add one a release before nodes send it to each other.
//! This crate has no server or client.

pub mod admin;
pub mod agents;
pub mod alerts;
pub mod cluster;
pub mod common;
pub mod diagnosis;
pub mod dictionary;
pub mod documents;
pub mod endpoints;
pub mod explore;
pub mod groups;
pub mod incidents;
pub mod ingest;
pub mod inspect;
pub mod live;
pub mod losses;
mod names;
pub mod objectives;
mod openapi;
pub mod patterns;
pub mod placement;
pub mod query;
pub mod services;
pub mod session;
pub mod stores;
pub mod tabular;
pub mod tags;
pub mod tail;

use std::{marker::PhantomData, time::Duration};

use serde::{Deserialize, Serialize};
use serde_json::Value;
use utoipa::{IntoParams, ToSchema};

use crate::names::named_enum;

pub use openapi::{openapi, openapi_with_scopes};
pub use utoipa::openapi::OpenApi;

/// The request header that names, by ID or name, the node to which a request is forwarded.
pub const MEMBER_HEADER: &str = "metaflow-node";

/// The longest `query.timeout` that a node accepts.
pub const QUERY_TIMEOUT_MAX: Duration = Duration::from_secs(3_600);

/// How long a client waits for the response to a path. Queries are ended by the node's own timeout.
pub fn response_timeout(path: &str) -> Duration {
    const TIMEOUT: Duration = Duration::from_secs(120);
    const QUERY_PREFIXES: &[&str] = &[
        "/v1/query",
        "/v1/stats/",
        "/v1/profile/",
        "/v1/top",
        "/v1/service",
        "/v1/map",
        "/v1/tail",
        explore::PREFIX,
        "/v1/diagnosis",
        "/v1/changes",
        "/v1/objectives",
        "/v1/log-patterns",
        "/v1/delete",
        "/mcp",
        "/api/",
        "/prometheus/",
        "/tempo/",
        "/loki/",
    ];
    // The root is where ClickHouse's clients send theirs.
    let runs_queries = path == "/" || QUERY_PREFIXES.iter().any(|prefix| path.starts_with(prefix));
    if runs_queries { QUERY_TIMEOUT_MAX + TIMEOUT } else { TIMEOUT }
}

/// An operation. `P` is its query parameters or a [`Body`]; `R` is its JSON response, [`Lines`], [`Text`] or
/// [`NoContent`].
#[derive(Debug)]
pub struct Endpoint<P, R> {
    pub method: Method,
    /// A segment in braces is a path parameter.
    pub path: &'static str,
    types: PhantomData<fn(P) -> R>,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Method {
    Get,
    Post,
    Delete,
}

#[derive(Debug, Clone, Default, Serialize, Deserialize, IntoParams)]
pub struct NoParams {}

/// The query parameters of two types.
#[derive(Debug)]
pub struct Both<A, B>(PhantomData<(A, B)>);

/// A JSON request body.
#[derive(Debug)]
pub struct Body<T>(PhantomData<T>);

/// A streamed response with one JSON value per line.
#[derive(Debug)]
pub struct Lines<T>(PhantomData<T>);

/// A plain text response.
#[derive(Debug)]
pub enum Text {}

/// An empty response.
#[derive(Debug)]
pub enum NoContent {}

/// The body of an error response.
#[derive(Debug, Clone, Default, PartialEq, Serialize, Deserialize, ToSchema)]
#[serde(rename_all = "UPPERCASE")]
pub struct ErrorResponse {
    pub opt_status: OptStatus,
    pub description: String,
}

/// A node that did not respond.
#[derive(Debug, Clone, Default, PartialEq, Serialize, Deserialize, ToSchema)]
#[serde(default)]
pub struct Unresponsive {
    pub node_id: u16,
    pub name: String,
    pub reason: String,
}

/// Each node's own response, sorted by node ID.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize, ToSchema)]
pub struct PerNode<T> {
    #[schema(inline)]
    pub nodes: Vec<NodeResult<T>>,
}

/// A node's response, or the reason why there is none.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize, ToSchema)]
pub struct NodeResult<T> {
    #[serde(default)]
    pub node_id: u16,
    pub name: String,
    #[serde(skip_serializing_if = "Option::is_none")]
    #[schema(inline)]
    pub response: Option<T>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub error: Option<String>,
}

named_enum! {
    /// The outcome of a request. It matches the HTTP status.
    #[derive(Default)]
    OptStatus {
        Success = "SUCCESS",
        InvalidParameters = "INVALID_PARAMETERS",
        Unauthorized = "UNAUTHORIZED",
        Forbidden = "FORBIDDEN",
        NotFound = "NOT_FOUND",
        /// The change would put data or availability at risk.
        Unsafe = "UNSAFE",
        #[default]
        ServerError = "SERVER_ERROR",
    }
}

impl<T> PerNode<T> {
    /// The name and response of each node that responded.
    pub fn responses(&self) -> impl Iterator<Item = (&str, &T)> {
        self.nodes.iter().filter_map(|node| Some((node.name.as_str(), node.response.as_ref()?)))
    }

    pub fn unresponsive(&self) -> Vec<Unresponsive> {
        let failed = self.nodes.iter().filter_map(|node| {
            Some(Unresponsive { node_id: node.node_id, name: node.name.clone(), reason: node.error.clone()? })
        });
        failed.collect()
    }
}

/// The names and values of an endpoint's parameters, without those that are unset.
pub fn query_pairs(params: &impl Serialize) -> Vec<(String, String)> {
    let Ok(Value::Object(fields)) = serde_json::to_value(params) else { return Vec::new() };
    let pairs = fields.into_iter().filter_map(|(name, value)| match value {
        Value::Null => None,
        Value::String(text) => Some((name, text)),
        other => Some((name, other.to_string())),
    });
    pairs.collect()
}

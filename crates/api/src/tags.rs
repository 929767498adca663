//! Static host tags, and services defined by address, port or process.

use std::collections::BTreeMap;

use serde::{Deserialize, Serialize};
use utoipa::ToSchema;

use crate::agents::MissingNode;

/// A service definition. A client or server belongs to the service if it matches any entry.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[serde(default)]
pub struct Service {
    /// For example `10.0.0.9`, `10.0.0.9:5432`, `10.0.0.0/8` or `:5432`.
    pub addresses: Vec<String>,
    /// Process names.
    pub processes: Vec<String>,
    /// The service's name, if it is not that of the definition. Definitions may share it.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub name: Option<String>,
    /// Replaces the environment of its hosts.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub environment: Option<String>,
    /// Replaces the namespace of its pods.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub namespace: Option<String>,
}

/// All overrides.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub struct Overrides {
    /// Static tags, keyed by host name or machine ID.
    pub hosts: BTreeMap<String, BTreeMap<String, String>>,
    pub services: BTreeMap<String, Service>,
}

#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[serde(rename_all = "snake_case", deny_unknown_fields)]
#[schema(as = TagChange)]
pub enum Change {
    /// Sets tags on a host. Tags without a value are removed.
    Host {
        name: String,
        tags: BTreeMap<String, Option<String>>,
    },
    /// Creates or replaces a service.
    Service {
        name: String,
        service: Service,
    },
    RemoveService {
        name: String,
    },
}

#[derive(Debug, Clone, Default, PartialEq, Serialize, Deserialize, ToSchema)]
#[serde(default)]
#[schema(as = TagChangeResponse)]
pub struct ChangeResponse {
    /// Nodes that will receive the change later.
    pub missing: Vec<MissingNode>,
}

//! Stored incidents, and the history of alerts and deployments. Times are in Unix seconds.

use std::collections::BTreeMap;

use serde::{Deserialize, Serialize};
use utoipa::{IntoParams, ToSchema};

use crate::alerts::AlertState;
use crate::diagnosis::{Finding, State};

#[derive(Debug, Clone, Default, Serialize, Deserialize, IntoParams)]
#[serde(default)]
pub struct HistoryRequest {
    /// Defaults to a day before `to`.
    pub from: Option<u32>,
    /// Defaults to now.
    pub to: Option<u32>,
    /// Only what concerns this service.
    pub service: Option<String>,
    /// The most entries to return, up to 1,000. Defaults to 200.
    pub limit: Option<u32>,
    /// The IANA time zone of the times in sentences. Defaults to UTC.
    pub timezone: Option<String>,
}

#[derive(Debug, Clone, Default, Serialize, Deserialize, IntoParams)]
#[serde(default)]
pub struct IncidentRequest {
    /// The IANA time zone of the times in sentences. Defaults to UTC.
    pub timezone: Option<String>,
}

#[derive(Debug, Clone, Default, PartialEq, Serialize, Deserialize, ToSchema)]
#[serde(default)]
pub struct Incidents {
    /// Those that overlap the range, without their evidence. Open ones come first, and then the latest.
    pub incidents: Vec<Incident>,
    /// The new versions and images in the range, the latest first.
    pub deployments: Vec<Deployment>,
    /// The parts of the range in which the detector did not run, so that incidents may be missing.
    pub unchecked: Vec<Period>,
    /// What was left out.
    pub notes: Vec<String>,
}

#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub struct Period {
    pub from: u32,
    pub to: u32,
}

/// A problem with one cause, from its onset to its end. Its page is `/incidents/ID`.
#[derive(Debug, Clone, Default, PartialEq, Serialize, Deserialize, ToSchema)]
#[serde(default)]
pub struct Incident {
    pub id: String,
    pub start: u32,
    /// Absent while it lasts.
    pub end: Option<u32>,
    pub detected_at: u32,
    /// The latest explanation.
    pub finding: Finding,
    /// The services that it has made unhealthy, the one with the cause first.
    pub impact: Vec<Impact>,
    /// The earlier explanations and the latest, the oldest first.
    pub updates: Vec<IncidentUpdate>,
    /// The alerts of other rules that fired for these services meanwhile.
    pub alerts: Vec<AlertEvent>,
    /// The ID of another incident that turned out to explain this one.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub continued_in: Option<String>,
    /// Whether it ended because somebody accepted it as the new normal.
    pub accepted: bool,
}

/// What an incident did to one service.
#[derive(Debug, Clone, Default, PartialEq, Serialize, Deserialize, ToSchema)]
#[serde(default)]
pub struct Impact {
    pub service: String,
    /// The latest state in which it was unhealthy, and the figures behind that.
    pub state: State,
    pub reason: String,
    pub start: u32,
    /// Absent while the service is unhealthy.
    pub end: Option<u32>,
    /// Its requests meanwhile, and those that ended in a server error, a timeout or a failed connection.
    pub requests: u64,
    pub failed: u64,
}

#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[serde(default)]
pub struct IncidentUpdate {
    pub time: u32,
    pub summary: String,
}

#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[serde(default)]
pub struct Deployment {
    /// When the version served its first request, to the minute.
    pub time: u32,
    pub service: String,
    /// A predicate for the service's name, such as "changed from version 1 to 2".
    pub text: String,
}

#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[serde(default)]
pub struct AlertHistory {
    /// The latest first.
    pub events: Vec<AlertEvent>,
    /// What was left out.
    pub notes: Vec<String>,
}

/// An alert fired or resolved.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[serde(default)]
pub struct AlertEvent {
    pub time: u32,
    pub rule: String,
    pub state: AlertState,
    pub labels: BTreeMap<String, String>,
    pub summary: String,
    /// The number of the rule's other alerts that did the same at that time, and have no event.
    pub more: u32,
}

#[derive(Debug, Clone, Default, Serialize, Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
pub struct AcceptIncident {
    pub id: String,
}

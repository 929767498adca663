//! What each node reports about itself: checks, events, log output and settings.

use serde::{Deserialize, Serialize};
use utoipa::{IntoParams, ToSchema};

use crate::names::named_enum;

#[derive(Debug, Clone, Default, Serialize, Deserialize, IntoParams)]
pub struct NodeFilter {
    /// Only this node, by name or ID.
    pub node: Option<String>,
}

#[derive(Debug, Clone, Default, Serialize, Deserialize, IntoParams)]
pub struct EventFilter {
    /// Only this node, by name or ID.
    pub node: Option<String>,
    /// Only events of this kind.
    pub kind: Option<EventKind>,
    /// Maximum number of events per node.
    pub limit: Option<usize>,
    /// A cursor with each node's `next` from the previous response, such as `1:17,2:55`.
    pub after: Option<String>,
}

#[derive(Debug, Clone, Default, Serialize, Deserialize, IntoParams)]
pub struct LogFilter {
    /// Only this node, by name or ID.
    pub node: Option<String>,
    /// Maximum number of lines per node.
    pub limit: Option<usize>,
}

#[derive(Debug, Clone, Default, PartialEq, Serialize, Deserialize, ToSchema)]
#[serde(default)]
pub struct DoctorReport {
    /// The worst outcome of all checks.
    pub health: Health,
    pub checks: Vec<Check>,
}

/// The result of one check.
#[derive(Debug, Clone, Default, PartialEq, Serialize, Deserialize, ToSchema)]
#[serde(default)]
pub struct Check {
    pub check: String,
    pub health: Health,
    /// What was measured, and what it means.
    pub found: String,
    /// How to fix it, or empty if there is nothing to do.
    pub advice: String,
}

#[derive(Debug, Clone, Default, PartialEq, Serialize, Deserialize, ToSchema)]
#[serde(default)]
pub struct EventPage {
    /// Oldest first.
    pub events: Vec<Event>,
    /// The number of the node's latest event.
    pub next: u64,
}

/// A recorded event.
#[derive(Debug, Clone, Default, PartialEq, Serialize, Deserialize, ToSchema)]
#[serde(default)]
pub struct Event {
    /// Sequence number, starting at 1 on each process start.
    pub number: u64,
    /// Unix time in milliseconds.
    pub time_ms: u64,
    pub kind: EventKind,
    /// The node, agent or table that the event is about.
    pub subject: String,
    pub text: String,
}

#[derive(Debug, Clone, Default, PartialEq, Serialize, Deserialize, ToSchema)]
#[serde(default)]
pub struct LogLines {
    pub lines: Vec<String>,
}

/// A node's version and configuration, without secrets.
#[derive(Debug, Clone, Default, PartialEq, Serialize, Deserialize, ToSchema)]
#[serde(default)]
pub struct Settings {
    pub version: String,
    pub disk_format: u32,
    /// The oldest and newest supported wire protocol versions.
    pub protocol: [u32; 2],
    pub configuration: String,
}

/// The outcome of a check.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize, ToSchema)]
#[serde(rename_all = "lowercase")]
pub enum Health {
    #[default]
    Ok,
    /// Works now, but will cause problems later.
    Warn,
    Fail,
}

named_enum! {
    /// The topic of an event.
    #[derive(Default)]
    EventKind {
        /// This node started or is stopping.
        #[default]
        Node = "node",
        /// Another node joined, died or changed state.
        Member = "member",
        /// A node is being drained.
        Drain = "drain",
        /// A connection, request or batch was rejected.
        Refusal = "refusal",
        Store = "store",
        Wal = "wal",
        /// Agents connected or disconnected.
        Agent = "agent",
        /// Agent configuration changed.
        Config = "config",
        /// Tag values and their IDs.
        Dictionary = "dictionary",
    }
}

impl Check {
    pub fn ok(check: &str, found: impl Into<String>) -> Self {
        Self { check: check.to_owned(), health: Health::Ok, found: found.into(), advice: String::new() }
    }

    pub fn warn(check: &str, found: impl Into<String>, advice: impl Into<String>) -> Self {
        Self { check: check.to_owned(), health: Health::Warn, found: found.into(), advice: advice.into() }
    }

    pub fn fail(check: &str, found: impl Into<String>, advice: impl Into<String>) -> Self {
        Self { check: check.to_owned(), health: Health::Fail, found: found.into(), advice: advice.into() }
    }
}

//! Alerting, without I/O or a clock: rule files, the life cycle of alerts, and the bodies of notifications.
//!
//! ```text
//! YAML --rules--> Group --settings--> Config --+
//!                                              +--state--> State --notification--> JSON
//!                               query results -+
//! ```
//!
//! Rules, silences, receivers and each rule's [`state::State`] are replicated settings. The node's `alerts`
//! module runs the queries and sends the requests. Grouping across rules, inhibition and escalation are left
//! to Alertmanager.

pub mod notification;
pub mod rules;
pub mod settings;
pub mod state;
pub mod template;

use std::{
    collections::BTreeMap,
    time::{Duration, UNIX_EPOCH},
};

pub type Labels = BTreeMap<String, String>;

/// The label with the name of an alert's rule.
pub const ALERT_NAME: &str = "alertname";

/// Formats Unix seconds as RFC 3339.
pub fn timestamp(seconds: u32) -> String {
    humantime::format_rfc3339_seconds(UNIX_EPOCH + Duration::from_secs(seconds.into())).to_string()
}

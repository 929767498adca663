//! Rules, their alerts, silences and notification receivers. Times are in Unix seconds.

use std::collections::BTreeMap;

use serde::{Deserialize, Serialize};
use utoipa::{IntoParams, ToSchema};

use crate::Unresponsive;
use crate::agents::MissingNode;
use crate::names::named_enum;
use crate::query::Partial;

#[derive(Debug, Clone, Default, Serialize, Deserialize, IntoParams)]
#[serde(default)]
pub struct AlertsRequest {
    /// Only this node's evaluations and deliveries, without alerts. Nodes request this from each other.
    pub local: bool,
}

#[derive(Debug, Clone, Serialize, Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
pub struct RulePreviewRequest {
    pub sql: String,
    pub from: u32,
    pub to: u32,
    pub interval_seconds: u32,
}

#[derive(Debug, Clone, Default, Serialize, Deserialize, ToSchema)]
pub struct RulePreview {
    /// The evaluations, the oldest first. If all would take too long, these are the latest ones.
    pub times: Vec<u32>,
    pub series: Vec<PreviewSeries>,
    /// That of the column `value`.
    pub unit: String,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub partial: Option<Partial>,
}

/// The rows with the same labels.
#[derive(Debug, Clone, Default, Serialize, Deserialize, ToSchema)]
pub struct PreviewSeries {
    pub labels: BTreeMap<String, String>,
    /// The evaluations that returned one, and their values.
    pub times: Vec<u32>,
    pub values: Vec<Option<f64>>,
}

#[derive(Debug, Clone, Default, PartialEq, Serialize, Deserialize, ToSchema)]
#[serde(default)]
pub struct Alerting {
    pub rules: Vec<RuleStatus>,
    /// Those that have not ended.
    pub silences: Vec<Silence>,
    pub receivers: Vec<ReceiverStatus>,
    /// Nodes whose evaluations and deliveries are missing.
    pub missing: Vec<Unresponsive>,
}

#[derive(Debug, Clone, Default, PartialEq, Serialize, Deserialize, ToSchema)]
#[serde(default)]
pub struct RuleStatus {
    /// Tells rules with the same group and name apart.
    pub id: String,
    /// The rule file or `PrometheusRule` that has the group. Empty if it had no name.
    pub file: String,
    pub group: String,
    #[serde(flatten)]
    pub rule: Rule,
    pub health: RuleHealth,
    /// Why the last evaluation failed.
    pub error: String,
    /// Caveats about the last evaluation.
    pub warnings: Vec<String>,
    /// The name of the node that evaluates it.
    pub node: String,
    pub evaluated_at: Option<u32>,
    pub evaluation_ms: u32,
    /// The number of series or rows that the last evaluation returned.
    pub results: u32,
    pub alerts: Vec<Alert>,
}

#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[serde(default)]
#[schema(as = AlertRule)]
pub struct Rule {
    /// The name of its alerts, or of the metric that it records.
    pub name: String,
    pub kind: RuleKind,
    pub language: Language,
    pub query: String,
    pub interval_seconds: u32,
    /// How far in the past the query is evaluated.
    pub offset_seconds: u32,
    /// How long an alert is pending before it fires.
    pub for_seconds: u32,
    pub keep_firing_seconds: u32,
    /// The evaluation fails if it has more results. 0 means no limit.
    pub limit: u32,
    /// In an alerting rule, values are templates.
    pub labels: BTreeMap<String, String>,
    pub annotations: BTreeMap<String, String>,
}

#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[serde(rename_all = "lowercase")]
#[schema(as = RuleLanguage)]
pub enum Language {
    #[default]
    Promql,
    Logql,
    Sql,
    /// The name of a measurement that nodes take of the cluster.
    Check,
}

#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[serde(rename_all = "lowercase")]
pub enum RuleHealth {
    /// No node has reported an evaluation.
    #[default]
    Unknown,
    Ok,
    /// It has no results, and reads a metric that has never existed.
    #[serde(rename = "no_data")]
    NoData,
    /// The last evaluation failed. The alerts stay as they were.
    Failing,
    Disabled,
}

#[derive(Debug, Clone, Default, PartialEq, Serialize, Deserialize, ToSchema)]
#[serde(default)]
pub struct Alert {
    pub state: AlertState,
    pub labels: BTreeMap<String, String>,
    pub annotations: BTreeMap<String, String>,
    /// A number, as text because it may be `NaN` or infinite.
    pub value: String,
    /// Since when the rule's query has returned it.
    pub active_at: u32,
    pub fired_at: Option<u32>,
    pub resolved_at: Option<u32>,
    /// The ID of a silence that matches it.
    pub silenced_by: Option<u16>,
}

#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[serde(default)]
pub struct Silence {
    pub id: u16,
    /// A PromQL selector, such as `{alertname="Incident", service=~"test-.*"}`.
    pub matchers: String,
    pub starts_at: u32,
    pub ends_at: u32,
    pub comment: String,
}

/// A destination of notifications.
// It has no `Debug` output, because its URL is a secret.
#[derive(Clone, Default, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[serde(default)]
#[schema(as = AlertReceiver)]
pub struct Receiver {
    pub name: String,
    pub kind: ReceiverKind,
    /// No endpoint returns it.
    pub url: String,
    /// A PromQL selector for the alerts that it gets. Empty means all.
    pub matchers: String,
    /// Allows `http://` to another machine.
    pub plaintext: bool,
}

#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[serde(rename_all = "lowercase")]
pub enum ReceiverKind {
    #[default]
    Webhook,
    Alertmanager,
}

#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[serde(default)]
pub struct ReceiverStatus {
    pub name: String,
    pub kind: ReceiverKind,
    pub matchers: String,
    /// The time of the latest attempt by a running node.
    pub attempted_at: Option<u32>,
    /// Why that attempt failed.
    pub error: String,
}

#[derive(Clone, Serialize, Deserialize, ToSchema)]
#[serde(rename_all = "snake_case", deny_unknown_fields)]
#[schema(as = AlertChange)]
pub enum Change {
    /// Creates or replaces the groups of a rule file.
    ApplyRules {
        yaml: String,
        /// The file's name. Its groups that `yaml` lacks are removed, unless the name is empty. A
        /// `PrometheusRule` is a file of its own, named `NAMESPACE/NAME`.
        #[serde(default)]
        file: String,
        #[serde(default)]
        dry_run: bool,
    },
    RemoveGroup {
        name: String,
        /// Needed if several files have a group of this name.
        #[serde(default)]
        file: Option<String>,
    },
    /// Removes all groups of a rule file.
    RemoveFile {
        name: String,
    },
    /// Switches a built-in rule on or off.
    EnableBuiltin {
        name: String,
        enabled: bool,
    },
    AddSilence {
        matchers: String,
        seconds: u32,
        #[serde(default)]
        comment: String,
    },
    RemoveSilence {
        id: u16,
    },
    /// Creates or replaces a receiver.
    SetReceiver(Receiver),
    RemoveReceiver {
        name: String,
    },
    /// Sends a test notification.
    TestReceiver {
        name: String,
    },
}

#[derive(Debug, Clone, Default, PartialEq, Serialize, Deserialize, ToSchema)]
#[serde(default)]
#[schema(as = AlertChangeResponse)]
pub struct ChangeResponse {
    /// What was done.
    pub summary: Vec<String>,
    /// What may not have the intended effect.
    pub warnings: Vec<String>,
    /// Nodes that will receive the change later.
    pub missing: Vec<MissingNode>,
}

named_enum! {
    #[derive(Default)]
    AlertState {
        Firing = "firing",
        #[default]
        Pending = "pending",
        Resolved = "resolved",
    }
}

named_enum! {
    #[derive(Default)]
    RuleKind {
        #[default]
        Alerting = "alerting",
        Recording = "recording",
    }
}

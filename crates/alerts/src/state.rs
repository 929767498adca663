//! The life cycle of one rule's alerts, and the notifications that are due.
//!
//! ```text
//! returned --> pending --for--> firing --no longer returned--> resolved --notified--> forgotten
//! ```
//!
//! There is no queue of notifications. Each alert lists the receivers that must hear of it, and when they
//! last did. A node replicates that before it sends anything, so whichever node takes the rule over knows
//! who is owed a resolved notification. Delivery is at least once.

#[cfg(test)]
mod tests;

use std::collections::{BTreeMap, BTreeSet};

use metaflow_api::alerts::{Alert, AlertState, ReceiverKind, Rule};
use serde::{Deserialize, Serialize};

use crate::settings::Config;
use crate::{ALERT_NAME, Labels, template};

/// Pending and firing alerts per rule.
pub const ALERTS_MAX: usize = 100;
/// Includes resolved alerts. With the limits on labels and receivers, a state fits in one setting.
const ENTRIES_MAX: usize = 120;
/// The size of an alert's labels as JSON.
const LABEL_BYTES_MAX: usize = 1_500;
/// What is kept of each value if the labels are larger.
const SHORT_VALUE_BYTES: usize = 100;
/// After a longer time without an evaluation, nothing is known about pending alerts. Prometheus has the same
/// tolerance.
const OUTAGE_SECONDS_MAX: u32 = 3_600;
/// How long a resolved alert is listed, and how long its notification is retried.
const RESOLVED_SHOWN_SECONDS: u32 = 900;
const RESOLVED_RETRY_SECONDS: u32 = 86_400;
/// How often a webhook is reminded of a firing alert.
const REMINDER_SECONDS: u32 = 4 * 3_600;
/// How often Alertmanager gets a firing alert, which it would otherwise let expire.
const REFRESH_SECONDS: u32 = 60;

/// The result of a rule's query.
#[derive(Debug, Default)]
pub struct Samples {
    pub values: Vec<(Labels, f64)>,
    pub coverage: Coverage,
    pub warnings: Vec<String>,
}

/// Which alerts may be missing from a result although their condition holds.
#[derive(Debug, Default)]
pub enum Coverage {
    #[default]
    Complete,
    /// Those whose label `node` is one of these.
    WithoutNodes(Vec<String>),
    Partial,
}

#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct State {
    /// The time of the last successful evaluation.
    evaluated_at: u32,
    alerts: Vec<Entry>,
}

/// What a transition gave up, which the caller must report.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct Losses {
    /// Results beyond [`ALERTS_MAX`].
    pub omitted: usize,
    /// Results whose labels are too large, or the same as those of an earlier one.
    pub invalid: usize,
    /// Pending alerts whose `for` starts again after an outage.
    pub restarted: usize,
    /// Resolved alerts that a receiver will never hear of.
    pub undelivered: usize,
}

#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
struct Entry {
    labels: Labels,
    value: String,
    active_at: u32,
    fired_at: Option<u32>,
    resolved_at: Option<u32>,
    /// Since when only `keep_firing_for` has kept it firing.
    missing_since: Option<u32>,
    /// The receivers that may know it as firing, with the time of the last delivery, or 0.
    notified: BTreeMap<String, u32>,
}

impl State {
    pub fn is_empty(&self) -> bool {
        self.alerts.is_empty()
    }

    /// Applies an evaluation. After an error, the state is unchanged.
    pub fn evaluate(&mut self, rule: &Rule, samples: &Samples, now: u32) -> Result<Losses, String> {
        let results = label(rule, &samples.values)?;
        let restarted = self.forget_pending_after_outage(rule, now);
        self.evaluated_at = now;
        let mut new: BTreeMap<&Labels, f64> =
            results.iter().map(|(labels, value)| (labels, *value)).collect();
        self.alerts.retain_mut(|alert| {
            if alert.resolved_at.is_some() {
                return true;
            }
            match new.remove(&alert.labels) {
                Some(value) => alert.observe(rule, value, now),
                None if samples.coverage.may_lack(&alert.labels) => {}
                None if alert.fired_at.is_none() => return false,
                None => {
                    let missing_for = now.saturating_sub(*alert.missing_since.get_or_insert(now));
                    alert.resolved_at = (missing_for >= rule.keep_firing_seconds).then_some(now);
                }
            }
            true
        });
        // Known alerts keep their places, and the query's order decides among the others.
        let capacity =
            ALERTS_MAX.saturating_sub(self.alerts.iter().filter(|it| it.resolved_at.is_none()).count());
        for (labels, value) in results.iter().filter(|(labels, _)| new.contains_key(labels)).take(capacity) {
            let mut alert = Entry { labels: labels.clone(), active_at: now, ..Entry::default() };
            alert.observe(rule, *value, now);
            self.alerts.push(alert);
        }
        Ok(Losses {
            omitted: new.len().saturating_sub(capacity),
            invalid: samples.values.len() - results.len(),
            restarted,
            undelivered: self.normalize(now),
        })
    }

    /// Resolves all alerts, for a rule that was removed or disabled.
    pub fn end(&mut self, now: u32) -> Losses {
        self.alerts.retain(|alert| !alert.notified.is_empty());
        for alert in &mut self.alerts {
            alert.resolved_at.get_or_insert(now);
        }
        Losses { undelivered: self.normalize(now), ..Losses::default() }
    }

    /// Merges the state that another node, or an earlier run of this one, has left.
    pub fn absorb(&mut self, mut other: Self, rule: &Rule, now: u32) -> Losses {
        let restarted =
            other.forget_pending_after_outage(rule, now) + self.forget_pending_after_outage(rule, now);
        // The newer values win.
        if other.evaluated_at > self.evaluated_at {
            std::mem::swap(self, &mut other);
        }
        self.alerts.append(&mut other.alerts);
        Losses { omitted: 0, invalid: 0, restarted, undelivered: self.normalize(now) }
    }

    /// Adds the receivers that must hear of each firing alert, and forgets those that no longer exist.
    pub fn address(&mut self, config: &Config, now: u32) {
        for alert in &mut self.alerts {
            alert.notified.retain(|name, _| config.routes.iter().any(|route| route.receiver.name == *name));
            if alert.state() == AlertState::Firing && config.silence_of(&alert.labels, now).is_none() {
                for route in config.routes.iter().filter(|route| route.matchers.accept(&alert.labels)) {
                    alert.notified.entry(route.receiver.name.clone()).or_default();
                }
            }
        }
    }

    /// The alerts to send to a receiver now.
    pub fn due(&self, name: &str, kind: ReceiverKind, rule: &Rule, config: &Config, now: u32) -> Vec<Alert> {
        let is_due = |alert: &&Entry| {
            let Some(&sent_at) = alert.notified.get(name) else { return false };
            let age = now.abs_diff(sent_at);
            let is_audible = || config.silence_of(&alert.labels, now).is_none();
            match kind {
                _ if alert.resolved_at.is_some() => true,
                ReceiverKind::Webhook => age >= REMINDER_SECONDS && is_audible(),
                // If a silence ended the refreshes, Alertmanager would report the alert as resolved.
                ReceiverKind::Alertmanager => age >= REFRESH_SECONDS && (sent_at > 0 || is_audible()),
            }
        };
        self.alerts.iter().filter(is_due).map(|alert| alert.describe(rule, config, now)).collect()
    }

    /// Records that a receiver has accepted the result of [`Self::due`].
    pub fn delivered(&mut self, name: &str, sent: &[Alert], now: u32) {
        for alert in &mut self.alerts {
            if sent.iter().any(|it| it.state == alert.state() && it.labels == alert.labels) {
                match alert.resolved_at {
                    Some(_) => alert.notified.remove(name),
                    None => alert.notified.insert(name.to_owned(), now),
                };
            }
        }
    }

    /// All alerts, firing ones first.
    pub fn alerts(&self, rule: &Rule, config: &Config, now: u32) -> Vec<Alert> {
        let mut alerts: Vec<_> = self.alerts.iter().map(|alert| alert.describe(rule, config, now)).collect();
        alerts.sort_by_key(|alert| alert.state);
        alerts
    }

    pub fn count(&self, state: AlertState) -> usize {
        self.alerts.iter().filter(|alert| alert.state() == state).count()
    }

    /// Whether the states differ in more than values and the times of repeated events.
    pub fn has_changed_since(&self, other: &Self) -> bool {
        let essence = |state: &Self| -> Vec<Entry> {
            let entries = state.alerts.iter().map(|alert| {
                let notified = alert.notified.iter().map(|(name, at)| (name.clone(), u32::from(*at > 0)));
                Entry { value: String::new(), notified: notified.collect(), ..alert.clone() }
            });
            entries.collect()
        };
        essence(self) != essence(other)
    }

    fn forget_pending_after_outage(&mut self, rule: &Rule, now: u32) -> usize {
        let before = self.alerts.len();
        if now.saturating_sub(self.evaluated_at) > rule.interval_seconds.saturating_add(OUTAGE_SECONDS_MAX) {
            self.alerts.retain(|alert| alert.fired_at.is_some());
        }
        before - self.alerts.len()
    }

    /// Merges entries with the same labels and applies the limits. Returns the number of notifications lost.
    fn normalize(&mut self, now: u32) -> usize {
        let mut entries = std::mem::take(&mut self.alerts);
        // What must be kept comes first.
        entries
            .sort_by_key(|alert| (alert.state(), alert.resolved_at.is_some() && alert.notified.is_empty()));
        for entry in entries {
            // A pending alert cannot stand in for an earlier one whose resolved notification is due.
            let is_same = |known: &&mut Entry| {
                known.labels == entry.labels
                    && (known.state(), entry.state()) != (AlertState::Pending, AlertState::Resolved)
            };
            match self.alerts.iter_mut().find(is_same) {
                Some(known) => known.merge(entry),
                None => self.alerts.push(entry),
            }
        }
        let (mut kept, mut lost) = (0, 0);
        self.alerts.retain(|alert| {
            let is_owed = !alert.notified.is_empty();
            let seconds_max = if is_owed { RESOLVED_RETRY_SECONDS } else { RESOLVED_SHOWN_SECONDS };
            let is_current = alert.resolved_at.is_none_or(|at| now.saturating_sub(at) < seconds_max);
            let is_kept = is_current && kept < ENTRIES_MAX;
            kept += usize::from(is_kept);
            lost += usize::from(!is_kept && is_owed);
            is_kept
        });
        lost
    }
}

impl Entry {
    fn state(&self) -> AlertState {
        match (self.fired_at, self.resolved_at) {
            (_, Some(_)) => AlertState::Resolved,
            (Some(_), None) => AlertState::Firing,
            (None, None) => AlertState::Pending,
        }
    }

    fn observe(&mut self, rule: &Rule, value: f64, now: u32) {
        (self.value, self.missing_since) = (template::number(value), None);
        if now.saturating_sub(self.active_at) >= rule.for_seconds {
            self.fired_at.get_or_insert(now);
        }
    }

    /// Takes in an entry with the same labels, whose state is the same or sorts later.
    fn merge(&mut self, other: Self) {
        let is_new_incident = self.resolved_at.is_none() && other.resolved_at.is_some();
        if self.resolved_at.is_none() && !is_new_incident {
            self.active_at = self.active_at.min(other.active_at);
        }
        for (name, sent_at) in other.notified {
            let known = self.notified.entry(name).or_default();
            if !is_new_incident {
                *known = sent_at.max(*known);
            }
        }
    }

    fn describe(&self, rule: &Rule, config: &Config, now: u32) -> Alert {
        let value = self.value.parse().unwrap_or(f64::NAN);
        let expand =
            |(name, text): (&String, &String)| (name.clone(), template::expand(text, &self.labels, value));
        Alert {
            state: self.state(),
            labels: self.labels.clone(),
            annotations: rule.annotations.iter().map(expand).collect(),
            value: self.value.clone(),
            active_at: self.active_at,
            fired_at: self.fired_at,
            resolved_at: self.resolved_at,
            silenced_by: config.silence_of(&self.labels, now),
        }
    }
}

impl Coverage {
    fn may_lack(&self, labels: &Labels) -> bool {
        match self {
            Self::Complete => false,
            Self::WithoutNodes(nodes) => labels.get("node").is_some_and(|node| nodes.contains(node)),
            Self::Partial => true,
        }
    }
}

/// Turns the labels of results into those of alerts. Senders choose label values, so no single result may
/// fail the rule: it is left out if it repeats another's labels, or if they cannot be shortened enough.
fn label(rule: &Rule, values: &[(Labels, f64)]) -> Result<Vec<(Labels, f64)>, String> {
    if rule.limit > 0 && values.len() > rule.limit as usize {
        return Err(format!("{} results exceed the group's limit of {}", values.len(), rule.limit));
    }
    let mut seen = BTreeSet::new();
    let labeled = values.iter().filter_map(|(own, value)| {
        let mut labels = own.clone();
        labels.extend(rule.labels.iter().map(|(name, it)| (name.clone(), template::expand(it, own, *value))));
        labels.insert(ALERT_NAME.to_owned(), rule.name.clone());
        labels.retain(|name, value| !value.is_empty() && name != metaflow_query::language::NAME);
        Some((shortened(labels).filter(|labels| seen.insert(labels.clone()))?, *value))
    });
    Ok(labeled.collect())
}

fn shortened(mut labels: Labels) -> Option<Labels> {
    let fits = |labels: &Labels| serde_json::to_vec(labels).is_ok_and(|json| json.len() <= LABEL_BYTES_MAX);
    if fits(&labels) {
        return Some(labels);
    }
    for (_, value) in
        labels.iter_mut().filter(|(name, it)| *name != ALERT_NAME && it.len() > SHORT_VALUE_BYTES)
    {
        *value = format!("{}...", &value[..value.floor_char_boundary(SHORT_VALUE_BYTES)]);
    }
    Some(labels).filter(fits)
}

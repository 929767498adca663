//! The bodies of notifications: Alertmanager's API, and webhooks.
//!
//! A webhook's body has Slack's `text` for people, and the alerts with Alertmanager's field names for
//! programs.

use std::{collections::BTreeMap, fmt::Write as _};

use metaflow_api::alerts::{Alert, AlertState, ReceiverKind};
use serde::Serialize;

use crate::{ALERT_NAME, Labels, timestamp};

/// The label with an incident's ID, and the annotation with the figures of its services.
pub const INCIDENT_LABEL: &str = "incident";
pub const IMPACT_ANNOTATION: &str = "impact";
/// The number of alerts in a webhook's text.
pub const LISTED_MAX: usize = 10;
/// When Alertmanager resolves an alert that no node refreshes. Long enough for a restart or a takeover.
const EXPIRY_SECONDS: u32 = 900;

/// The alerts of one rule that are sent together.
pub struct Notification<'a> {
    pub alerts: &'a [Alert],
    /// The number of the rule's results that are not tracked.
    pub omitted: usize,
    /// The cause of each service's problem, where it is known.
    pub diagnoses: &'a BTreeMap<String, String>,
    /// The UI's address, without a trailing slash.
    pub base_url: &'a str,
    pub now: u32,
}

#[derive(Serialize)]
#[serde(rename_all = "camelCase")]
struct WireAlert {
    #[serde(skip_serializing_if = "Option::is_none")]
    status: Option<&'static str>,
    labels: Labels,
    annotations: Labels,
    starts_at: String,
    #[serde(skip_serializing_if = "Option::is_none")]
    ends_at: Option<String>,
    #[serde(rename = "generatorURL")]
    generator_url: String,
}

#[derive(Serialize)]
struct Webhook {
    text: String,
    status: &'static str,
    alerts: Vec<WireAlert>,
}

pub(crate) const SERVICE_LABELS: [&str; 2] = ["metaflow_service", "service"];

/// The service whose page and diagnosis belong to an alert.
pub fn service(labels: &Labels) -> Option<&String> {
    SERVICE_LABELS.into_iter().find_map(|name| labels.get(name))
}

fn incident(alert: &Alert) -> Option<&String> {
    alert.labels.get(INCIDENT_LABEL).filter(|_| alert.annotations.contains_key(IMPACT_ANNOTATION))
}

impl Notification<'_> {
    /// The request body, as JSON.
    pub fn body(&self, kind: ReceiverKind) -> Vec<u8> {
        let alerts = self.alerts.iter().map(|alert| self.wire_alert(alert, kind)).collect();
        let body = match kind {
            ReceiverKind::Alertmanager => serde_json::to_vec::<Vec<WireAlert>>(&alerts),
            ReceiverKind::Webhook => {
                let status = self.alerts.iter().map(|alert| alert.state).min().unwrap_or_default().name();
                serde_json::to_vec(&Webhook { text: self.text(), status, alerts })
            }
        };
        body.expect("all maps have strings as keys")
    }

    fn wire_alert(&self, alert: &Alert, kind: ReceiverKind) -> WireAlert {
        let mut annotations = alert.annotations.clone();
        if let Some(diagnosis) = self.diagnosis(alert) {
            annotations.entry("diagnosis".to_owned()).or_insert_with(|| diagnosis.clone());
        }
        let is_webhook = kind == ReceiverKind::Webhook;
        let expiry = (!is_webhook).then(|| self.now.saturating_add(EXPIRY_SECONDS));
        let starts_at = alert.fired_at.unwrap_or(alert.active_at);
        WireAlert {
            status: is_webhook.then(|| alert.state.name()),
            labels: alert.labels.iter().map(|(name, value)| (legacy_name(name), value.clone())).collect(),
            annotations: annotations.into_iter().map(|(name, text)| (legacy_name(&name), text)).collect(),
            starts_at: timestamp(starts_at),
            // The node that resolved it may have a slower clock than the one that fired it.
            ends_at: alert.resolved_at.or(expiry).map(|end| timestamp(end.max(starts_at))),
            generator_url: self.link(alert),
        }
    }

    /// In Slack's markup.
    fn text(&self) -> String {
        let mut text = String::new();
        // When an incident's cause changes, one of its alerts resolves and another fires.
        let is_update = |alert: &Alert| {
            let other = |it: &Alert| it.state != alert.state && incident(it) == incident(alert);
            incident(alert).is_some() && self.alerts.iter().any(other)
        };
        let shown =
            Vec::from_iter(self.alerts.iter().filter(|it| it.state == AlertState::Firing || !is_update(it)));
        for alert in shown.iter().take(LISTED_MAX) {
            let name = escape(alert.labels.get(ALERT_NAME).map_or("", String::as_str));
            let others = alert.labels.iter().filter(|(name, _)| *name != ALERT_NAME);
            let labels: Vec<_> = others.map(|(name, value)| format!("{name}={value}")).collect();
            let summary = ["summary", "description"].into_iter().find_map(|it| alert.annotations.get(it));
            let summary = summary.map(|summary| format!(": {}", escape(summary))).unwrap_or_default();
            let state = if is_update(alert) { "updated" } else { alert.state.name() }.to_uppercase();
            write!(text, "[{state}] <{}|{name}>{summary}", self.link(alert)).ok();
            if !labels.is_empty() {
                write!(text, " ({})", escape(&labels.join(", "))).ok();
            }
            text.push('\n');
            if let Some(impact) =
                alert.annotations.get(IMPACT_ANNOTATION).filter(|_| alert.state == AlertState::Firing)
            {
                writeln!(text, "Impact: {}", escape(impact)).ok();
            }
            if let Some(diagnosis) = self.diagnosis(alert) {
                writeln!(text, "Diagnosis: {}", escape(diagnosis)).ok();
            }
        }
        let more = shown.len().saturating_sub(LISTED_MAX) + self.omitted;
        if more > 0 {
            write!(text, "and <{}/alerts|{more} more>", self.base_url).ok();
        }
        text.trim_end().to_owned()
    }

    fn diagnosis(&self, alert: &Alert) -> Option<&String> {
        let diagnosis = self.diagnoses.get(service(&alert.labels)?);
        diagnosis.filter(|_| alert.state == AlertState::Firing && incident(alert).is_none())
    }

    /// The incident's page, the service's page from shortly before the alert, or else the list of alerts.
    fn link(&self, alert: &Alert) -> String {
        let encode = |name: &str| {
            form_urlencoded::byte_serialize(name.as_bytes()).collect::<String>().replace('+', "%20")
        };
        if let Some(id) = incident(alert) {
            return format!("{}/incidents/{}", self.base_url, encode(id));
        }
        let Some(service) = service(&alert.labels).map(|name| encode(name)) else {
            return format!("{}/alerts", self.base_url);
        };
        let (from, to) =
            (timestamp(alert.active_at.saturating_sub(900)), timestamp(self.now.saturating_add(60)));
        format!("{}/service/{service}?from={from}&to={to}", self.base_url)
    }
}

/// Observed programs choose many of the names, which must not become links, mentions or lines of their own.
fn escape(text: &str) -> String {
    text.trim().replace('&', "&amp;").replace('<', "&lt;").replace('>', "&gt;").replace(char::is_control, " ")
}

/// Alertmanager accepts only letters, digits and underscores in label names before release 0.27.
fn legacy_name(name: &str) -> String {
    let prefix = if name.starts_with(|letter: char| letter.is_ascii_digit()) { "_" } else { "" };
    format!("{prefix}{}", name.replace(|letter: char| !letter.is_ascii_alphanumeric(), "_"))
}

#[cfg(test)]
mod tests {
    use serde_json::{Value, json};

    use super::*;

    fn body(kind: ReceiverKind) -> Value {
        let pairs = |pairs: &[(&str, &str)]| pairs.iter().map(|(a, b)| ((*a).into(), (*b).into())).collect();
        let firing = Alert {
            state: AlertState::Firing,
            labels: pairs(&[("alertname", "A"), ("service", "a/b <!channel>")]),
            annotations: pairs(&[("summary", "it\nfails")]),
            active_at: 900,
            fired_at: Some(960),
            ..Alert::default()
        };
        let labels = pairs(&[("alertname", "A"), ("k8s.app", "x")]);
        let resolved =
            Alert { state: AlertState::Resolved, labels, resolved_at: Some(60), ..Alert::default() };
        let (alerts, diagnoses) = (&[firing, resolved], &pairs(&[("a/b <!channel>", "db is down")]));
        let notification = Notification { alerts, omitted: 3, diagnoses, base_url: "http://ui", now: 1_200 };
        serde_json::from_slice(&notification.body(kind)).unwrap()
    }

    #[test]
    fn webhook_text_has_the_diagnosis_and_a_link_and_escapes_names() {
        let body = body(ReceiverKind::Webhook);
        let expected = "[FIRING] <http://ui/service/a%2Fb%20%3C%21channel%3E?from=1970-01-01T00:00:00Z&\
             to=1970-01-01T00:21:00Z|A>: it fails (service=a/b &lt;!channel&gt;)\nDiagnosis: db is down\n\
             [RESOLVED] <http://ui/alerts|A> (k8s.app=x)\nand <http://ui/alerts|3 more>";
        assert_eq!((&body["text"], &body["status"]), (&json!(expected), &json!("firing")));
        assert_eq!(body["alerts"][1]["status"], "resolved");
    }

    #[test]
    fn a_new_cause_is_one_update_with_the_figures_and_the_link_of_the_incident() {
        let alert = |state, cause: &str| Alert {
            state,
            labels: [("alertname", "Incident"), ("incident", "7-a"), ("cause", cause)]
                .map(|(a, b)| (a.into(), b.into()))
                .into(),
            annotations: [("summary", cause), ("impact", "db: 9 s")]
                .map(|(a, b)| (a.into(), b.into()))
                .into(),
            ..Alert::default()
        };
        let alerts = &[alert(AlertState::Firing, "lock"), alert(AlertState::Resolved, "unknown")];
        let text = |alerts| {
            Notification { alerts, omitted: 0, diagnoses: &BTreeMap::new(), base_url: "", now: 0 }.text()
        };
        assert_eq!(
            text(alerts),
            "[UPDATED] </incidents/7-a|Incident>: lock (cause=lock, incident=7-a)\nImpact: db: 9 s"
        );
        assert!(text(&alerts[1..]).starts_with("[RESOLVED] </incidents/7-a|Incident>"));
    }

    #[test]
    fn alertmanager_gets_valid_names_and_an_end_time() {
        let body = body(ReceiverKind::Alertmanager);
        assert_eq!(body[0]["annotations"]["diagnosis"], "db is down");
        assert_eq!(
            [&body[0]["endsAt"], &body[1]["endsAt"]],
            ["1970-01-01T00:35:00Z", "1970-01-01T00:01:00Z"]
        );
        assert_eq!(body[1]["labels"], json!({ "alertname": "A", "k8s_app": "x" }));
    }
}

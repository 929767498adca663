//! Rules and alerts in the format of the Prometheus HTTP API, which Grafana lists.

use std::collections::BTreeMap;

use axum::{
    Router,
    extract::{RawQuery, State},
    http::StatusCode,
    response::Response,
    routing::get,
};
use metaflow_alerts::{Labels, timestamp};
use metaflow_api::alerts::{self, AlertState, RuleHealth, RuleKind, RuleStatus};
use metaflow_promql::api::{Reply, error_body};
use metaflow_query::language::Parameters;
use serde::Serialize;

use super::prometheus::{PREFIX, json};
use crate::api::http::{
    Services,
    v1::alerts::{NOT_LISTED, gather},
};
use crate::cluster::fleet::Fleet;

#[derive(Serialize)]
struct Group<'a> {
    name: &'a str,
    file: &'a str,
    interval: u32,
    limit: u32,
    rules: Vec<Rule<'a>>,
}

#[derive(Serialize)]
#[serde(rename_all = "camelCase")]
struct Rule<'a> {
    r#type: &'a str,
    name: &'a str,
    query: &'a str,
    duration: u32,
    keep_firing_for: u32,
    labels: &'a Labels,
    annotations: &'a Labels,
    state: &'a str,
    alerts: Vec<Alert<'a>>,
    health: &'a str,
    #[serde(skip_serializing_if = "str::is_empty")]
    last_error: String,
    #[serde(skip_serializing_if = "Option::is_none")]
    last_evaluation: Option<String>,
    evaluation_time: f64,
}

#[derive(Serialize)]
#[serde(rename_all = "camelCase")]
struct Alert<'a> {
    labels: &'a Labels,
    annotations: &'a Labels,
    state: &'a str,
    active_at: String,
    value: &'a str,
}

pub(crate) fn routes() -> Router<Services> {
    Router::new().route(&format!("{PREFIX}rules"), get(rules)).route(&format!("{PREFIX}alerts"), get(alerts))
}

async fn rules(State(services): State<Services>, fleet: Fleet, RawQuery(query): RawQuery) -> Response {
    let parameters = Parameters::parse(b"", &query.unwrap_or_default());
    if parameters.get("match[]").is_some() {
        return json(
            StatusCode::BAD_REQUEST,
            error_body("bad_data", "the parameter match[] is not supported"),
        );
    }
    let allows =
        |name, value: &str| parameters.get(name).is_none() || parameters.all(name).any(|it| it == value);
    let is_wanted = |status: &RuleStatus| {
        allows("type", if status.rule.kind == RuleKind::Alerting { "alert" } else { "record" })
            && allows("file[]", file(status))
            && allows("rule_group[]", &status.group)
            && allows("rule_name[]", &status.rule.name)
    };
    respond(gather(&services, &fleet).await.and_then(|mut alerting| {
        alerting.rules.retain(|status| status.health != RuleHealth::Disabled && is_wanted(status));
        let groups = alerting
            .rules
            .chunk_by(|left, right| (&left.file, &left.group) == (&right.file, &right.group))
            .map(|rules| Group {
                name: &rules[0].group,
                file: file(&rules[0]),
                interval: rules[0].rule.interval_seconds,
                limit: rules[0].rule.limit,
                rules: rules.iter().map(rule).collect(),
            });
        reply("groups", groups, &alerting.rules)
    }))
}

async fn alerts(State(services): State<Services>, fleet: Fleet) -> Response {
    respond(
        gather(&services, &fleet)
            .await
            .and_then(|it| reply("alerts", it.rules.iter().flat_map(active), &it.rules)),
    )
}

fn reply(
    field: &str,
    items: impl Iterator<Item = impl Serialize>,
    rules: &[RuleStatus],
) -> Result<Reply, String> {
    let mut reply =
        Reply::new(&BTreeMap::from([(field, items.collect::<Vec<_>>())])).map_err(|it| it.to_string())?;
    if rules.iter().flat_map(|rule| &rule.warnings).any(|warning| warning.ends_with(NOT_LISTED)) {
        reply.notes.warnings.insert(format!("some {NOT_LISTED}; the metric ALERTS has all"));
    }
    Ok(reply)
}

fn file(status: &RuleStatus) -> &str {
    if status.file.is_empty() { "metaflow" } else { &status.file }
}

fn respond(result: Result<Reply, String>) -> Response {
    match result {
        Ok(reply) => json(StatusCode::OK, reply.into_body()),
        Err(error) => json(StatusCode::INTERNAL_SERVER_ERROR, error_body("internal", &error)),
    }
}

fn rule(status: &RuleStatus) -> Rule<'_> {
    let alerts::Rule { name, query, for_seconds, keep_firing_seconds, labels, annotations, .. } =
        &status.rule;
    Rule {
        r#type: status.rule.kind.name(),
        name,
        query,
        duration: *for_seconds,
        keep_firing_for: *keep_firing_seconds,
        labels,
        annotations,
        // Firing alerts come first.
        state: active(status).next().map_or("inactive", |alert| alert.state),
        alerts: active(status).collect(),
        health: match status.health {
            RuleHealth::Ok => "ok",
            // Not one of Prometheus' values, but Grafana shows it.
            RuleHealth::NoData => "nodata",
            RuleHealth::Failing => "err",
            RuleHealth::Unknown | RuleHealth::Disabled => "unknown",
        },
        last_error: if status.health == RuleHealth::NoData {
            status.warnings.join("; ")
        } else {
            status.error.clone()
        },
        last_evaluation: status.evaluated_at.map(timestamp),
        evaluation_time: f64::from(status.evaluation_ms) / 1e3,
    }
}

fn active(status: &RuleStatus) -> impl Iterator<Item = Alert<'_>> {
    status.alerts.iter().filter(|alert| alert.state != AlertState::Resolved).map(|alert| Alert {
        labels: &alert.labels,
        annotations: &alert.annotations,
        state: alert.state.name(),
        active_at: timestamp(alert.active_at),
        value: &alert.value,
    })
}

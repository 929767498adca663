//! Endpoints for alerting rules, silences and receivers.
//!
//! The configuration and the alerts come from this node's copy of the settings. Only each rule's owner knows
//! how its last evaluation went, so all nodes are queried for that.

mod preview;
mod source;

use std::{collections::BTreeMap, time::Duration};

use axum::{
    Extension, Json, Router,
    extract::{DefaultBodyLimit, Query, State, rejection::JsonRejection},
    http::StatusCode,
    response::Response,
    routing::{get, post},
};
use futures::future::join_all;
use metaflow_actors::metadata::records::settings::Error as SettingsError;
use metaflow_alerts::notification::Notification;
use metaflow_alerts::settings::{self, Config, Configured, Plan, Settings};
use metaflow_alerts::{ALERT_NAME, state};
use metaflow_api::alerts::{
    Alert, AlertState, Alerting, AlertsRequest, Change, ChangeResponse, ReceiverStatus, RuleHealth,
    RuleStatus,
};
use metaflow_api::session::Role;
use metaflow_api::{OptStatus, Unresponsive, endpoints as v1};
use metaflow_query::language::Regex;
use metaflow_wire::ForwardRequest;

use crate::alerts;
use crate::api::http::middleware::authorization::Identity;
use crate::api::http::{
    Services,
    api::{failure, json},
    caller,
    middleware::forward::forward_request,
};
use crate::clock;
use crate::cluster::{fleet::Fleet, membership::Member};
use crate::monitoring::events::Kind;

/// Timeout for another node's report, which it has in memory.
const REPORT_TIMEOUT: Duration = Duration::from_secs(2);
/// Alerts in one response.
const LISTED_MAX: usize = 50_000;
pub(crate) const NOT_LISTED: &str = "alerts are not listed";
/// A file with thousands of rules.
const CHANGE_BYTES_MAX: usize = 4 << 20;
const CHANGE_REGEX_BYTES_MAX: usize = 4 * Regex::QUERY_BUDGET_BYTES;
/// How much longer than its interval a rule may go without an evaluation before that is pointed out.
const OVERDUE_SECONDS: u32 = 120;

#[derive(Debug, thiserror::Error)]
enum ChangeError {
    #[error("{0}")]
    Invalid(String),
    #[error("{0}")]
    Failed(String),
    #[error(transparent)]
    Settings(#[from] SettingsError),
}

pub(crate) fn routes() -> Router<Services> {
    Router::new()
        .route(v1::ALERTS.path, get(show))
        .route(v1::CHANGE_ALERTS.path, post(change).layer(DefaultBodyLimit::max(CHANGE_BYTES_MAX)))
        .route(v1::PREVIEW_RULE.path, post(preview::serve))
}

async fn show(
    State(services): State<Services>,
    fleet: Fleet,
    Query(request): Query<AlertsRequest>,
) -> Response {
    if request.local {
        return json(StatusCode::OK, &services.alerts.report());
    }
    match gather(&services, &fleet).await {
        Ok(alerting) => json(StatusCode::OK, &alerting),
        Err(error) => failure(StatusCode::INTERNAL_SERVER_ERROR, OptStatus::ServerError, &error),
    }
}

pub(crate) async fn gather(services: &Services, fleet: &Fleet) -> Result<Alerting, String> {
    let lease = services.quotas.alert_lists.acquire(&caller::principal()).await;
    let view = services.cluster.view();
    let members: Vec<&Member> = view.live().collect();
    let responses = join_all(members.iter().map(|member| report(services, member))).await;
    let (mut reports, mut missing) = (Vec::new(), Vec::new());
    for (member, response) in members.into_iter().zip(responses) {
        let name = member.metadata.name.clone();
        match response {
            Ok(report) => reports.push((name, report)),
            Err(reason) => missing.push(Unresponsive { node_id: member.node_id, name, reason }),
        }
    }
    let settings = settings::copy(&fleet.dictionary.records().settings().borrow());
    let work = move || {
        let _lease = lease;
        Alerting { missing, ..combine(&settings, &reports, clock::seconds()) }
    };
    tokio::task::spawn_blocking(work).await.map_err(|error| error.to_string())
}

async fn report(services: &Services, member: &Member) -> Result<Alerting, String> {
    if member.node_id == services.cluster.own_id() {
        return Ok(services.alerts.report());
    }
    let path = format!("{}?local=true", v1::ALERTS.path);
    let request = ForwardRequest { method: "GET".to_owned(), path, ..ForwardRequest::default() };
    let response = forward_request(&services.cluster, member, request, REPORT_TIMEOUT).await?.0;
    if response.status != 200 {
        return Err(format!("it responded with status {}", response.status));
    }
    serde_json::from_slice(&response.body).map_err(|error| format!("its response is invalid: {error}"))
}

/// `reports` are the nodes' own, with their names.
fn combine(settings: &Settings, reports: &[(String, Alerting)], now: u32) -> Alerting {
    let config = Config::new(settings);
    let mut capacity = LISTED_MAX;
    let mut all = Vec::from_iter(
        reports.iter().flat_map(|(node, report)| report.rules.iter().map(move |it| (node, it))),
    );
    all.sort_by_key(|(_, status)| status.evaluated_at);
    let mut latest = BTreeMap::new();
    latest.extend(all.into_iter().map(|(node, status)| (&status.id, (node, status))));
    let rules = config.rules.iter().map(|Configured { id, file, group, rule, is_enabled }| {
        let mut status = match latest.remove(id).filter(|_| *is_enabled) {
            Some((node, status)) => RuleStatus { node: node.clone(), ..status.clone() },
            None if *is_enabled => RuleStatus::default(),
            None => RuleStatus { health: RuleHealth::Disabled, ..RuleStatus::default() },
        };
        let age = status.evaluated_at.map_or(0, |at| now.saturating_sub(at));
        if age > rule.interval_seconds.saturating_add(OVERDUE_SECONDS) {
            status.warnings.push("the next evaluation is overdue: the node's rules take too long".to_owned());
        }
        let mut state = state::State::default();
        let parts = settings::states(settings, id).filter_map(|(_, body)| serde_json::from_str(body).ok());
        state.absorb(parts.collect(), rule, now);
        let mut alerts = state.alerts(rule, &config, now);
        if alerts.len() > capacity {
            status.warnings.push(format!("{} {NOT_LISTED}", alerts.len() - capacity));
            alerts.truncate(capacity);
        }
        capacity -= alerts.len();
        RuleStatus {
            id: id.clone(),
            file: file.clone(),
            group: group.clone(),
            rule: rule.clone(),
            alerts,
            ..status
        }
    });
    let receivers = config.routes.iter().map(|route| &route.receiver).map(|receiver| {
        let stored = settings::delivery(settings, &receiver.name);
        let attempts = stored.iter().chain(reports.iter().flat_map(|(_, report)| &report.receivers));
        let latest = attempts.filter(|it| it.name == receiver.name).max_by_key(|it| it.attempted_at);
        let (name, kind, matchers) = (receiver.name.clone(), receiver.kind, receiver.matchers.clone());
        ReceiverStatus { name, kind, matchers, ..latest.cloned().unwrap_or_default() }
    });
    let silences = config.silences.iter().map(|(silence, _)| silence.clone()).filter(|it| it.ends_at > now);
    Alerting {
        rules: rules.collect(),
        silences: silences.collect(),
        receivers: receivers.collect(),
        missing: vec![],
    }
}

async fn change(
    State(services): State<Services>,
    fleet: Fleet,
    identity: Option<Extension<Identity>>,
    request: Result<Json<Change>, JsonRejection>,
) -> Response {
    let is_editor = identity.is_some_and(|identity| identity.role != Some(Role::Admin));
    let result = match request {
        // A receiver makes nodes send requests to any address.
        Ok(Json(Change::SetReceiver(_) | Change::RemoveReceiver { .. })) if is_editor => {
            let text = "changing a receiver requires the role or scope admin";
            return failure(StatusCode::FORBIDDEN, OptStatus::Forbidden, text);
        }
        Ok(Json(Change::TestReceiver { name })) => test_receiver(&services, &fleet, &name).await,
        Ok(Json(change)) => apply(&fleet, change).await,
        Err(rejection) => {
            return failure(rejection.status(), OptStatus::InvalidParameters, &rejection.body_text());
        }
    };
    match result {
        Ok(response) => json(StatusCode::OK, &response),
        Err(error @ (ChangeError::Invalid(_) | ChangeError::Settings(SettingsError::TooLarge(_)))) => {
            failure(StatusCode::BAD_REQUEST, OptStatus::InvalidParameters, &error.to_string())
        }
        Err(error) => failure(StatusCode::SERVICE_UNAVAILABLE, OptStatus::ServerError, &error.to_string()),
    }
}

async fn apply(fleet: &Fleet, change: Change) -> Result<ChangeResponse, ChangeError> {
    if let Change::SetReceiver(receiver) = &change {
        alerts::check_url(receiver).map_err(ChangeError::Invalid)?;
    }
    let records = fleet.dictionary.records().clone();
    let work = move || {
        let (mut plan, random) = (Plan::default(), (clock::nanoseconds() / 1_000) as u16);
        let written = records.update_settings(|kept| {
            let validate = || settings::plan(kept, &change, clock::seconds(), random);
            plan = Regex::with_budget(CHANGE_REGEX_BYTES_MAX, validate).map_err(ChangeError::Invalid)?;
            Ok::<_, ChangeError>(std::mem::take(&mut plan.writes))
        })?;
        Ok::<_, ChangeError>((plan, written))
    };
    let panicked = |error| ChangeError::Failed(format!("the change panicked: {error}"));
    let (Plan { summary, warnings, .. }, written) =
        tokio::task::spawn_blocking(work).await.map_err(panicked)??;
    if !written.is_empty() {
        fleet.events.record(Kind::Config, "alerts", format!("{:.1000}", summary.join("; ")));
    }
    Ok(ChangeResponse { summary, warnings, missing: fleet.peers.broadcast(written).await })
}

async fn test_receiver(
    services: &Services,
    fleet: &Fleet,
    name: &str,
) -> Result<ChangeResponse, ChangeError> {
    let settings = settings::copy(&fleet.dictionary.records().settings().borrow());
    let route = Config::new(&settings).routes.into_iter().find(|route| route.receiver.name == name);
    let receiver =
        route.ok_or_else(|| ChangeError::Invalid(format!("there is no receiver {name:?}")))?.receiver;
    let pair = |name: &str, value: &str| BTreeMap::from([(name.to_owned(), value.to_owned())]);
    let (labels, annotations) =
        (pair(ALERT_NAME, "Test"), pair("summary", "MetaFlow can reach this receiver"));
    let now = clock::seconds();
    let alerts =
        &[Alert { state: AlertState::Firing, labels, annotations, active_at: now, ..Alert::default() }];
    let (diagnoses, base_url) = (&BTreeMap::new(), &alerts::base_url(&services.inspector));
    let body = Notification { alerts, omitted: 0, diagnoses, base_url, now }.body(receiver.kind);
    let failed = |error| ChangeError::Failed(format!("failed to notify {name}: {error}"));
    services.alerts.deliveries.send(&receiver, body).await.map_err(failed)?;
    Ok(ChangeResponse { summary: vec![format!("{name} accepted a test notification")], ..Default::default() })
}

//! Endpoints for stored incidents and the history of alerts. They read this node's copy, and run no query.

use std::ops::RangeInclusive;

use anyhow::Result;
use axum::{
    Json, Router,
    extract::{
        Path, Query, State,
        rejection::{JsonRejection, QueryRejection},
    },
    http::StatusCode,
    response::Response,
    routing::get,
};
use metaflow_actors::metadata::records::history::Kind;
use metaflow_alerts::notification;
use metaflow_api::alerts::ChangeResponse;
use metaflow_api::incidents::{
    AcceptIncident, AlertHistory, HistoryRequest, Incident, IncidentRequest, Incidents,
};
use metaflow_api::{OptStatus, endpoints as v1};
use metaflow_diagnosis::incident;
use metaflow_schema::names::is_named;
use serde::Serialize;

use super::diagnosis::{check_zone, refuse, unavailable};
use crate::api::http::{Services, api, caller};
use crate::clock;
use crate::cluster::fleet::Fleet;
use crate::history::History;

const LIMIT_DEFAULT: u32 = 200;
const LIMIT_MAX: u32 = 1_000;
const DEPLOYMENTS_MAX: usize = 5_000;

/// A validated [`HistoryRequest`].
struct Wanted {
    time: RangeInclusive<u32>,
    service: Option<String>,
    limit: usize,
    timezone: Option<String>,
}

pub(crate) fn routes() -> Router<Services> {
    Router::new()
        .route(
            v1::INCIDENTS.path,
            get(async |state, fleet, request| list(state, fleet, request, incidents).await).post(accept),
        )
        .route(v1::INCIDENT.path, get(show))
        .route(
            v1::ALERT_HISTORY.path,
            get(async |state, fleet, request| list(state, fleet, request, alerts).await),
        )
}

async fn list<T: Serialize + Send + 'static>(
    State(services): State<Services>,
    fleet: Fleet,
    request: Result<Query<HistoryRequest>, QueryRejection>,
    read: fn(&History, &Wanted) -> Result<T>,
) -> Response {
    let wanted = match request.map_err(|it| it.body_text()).and_then(|Query(request)| validate(request)) {
        Ok(wanted) => wanted,
        Err(text) => return refuse(&services, &text),
    };
    let lease = services.quotas.alert_lists.acquire(&caller::principal()).await;
    let work = move |history: &History| {
        let _lease = lease;
        read(history, &wanted)
    };
    History::of(&fleet)
        .run(work)
        .await
        .map_or_else(|error| unavailable(&error), |it| api::json(StatusCode::OK, &it))
}

fn validate(HistoryRequest { from, to, service, limit, timezone }: HistoryRequest) -> Result<Wanted, String> {
    check_zone(timezone.as_deref())?;
    let (to, limit) = (to.unwrap_or_else(clock::seconds), limit.unwrap_or(LIMIT_DEFAULT));
    let from = from.unwrap_or_else(|| to.saturating_sub(86_400));
    if from > to {
        return Err("the parameter from must not be later than to".to_owned());
    }
    if !(1..=LIMIT_MAX).contains(&limit) {
        return Err(format!("the parameter limit must be from 1 to {LIMIT_MAX}"));
    }
    Ok(Wanted {
        time: from..=to,
        service: service.filter(|it| !it.is_empty()),
        limit: limit as usize,
        timezone,
    })
}

fn incidents(history: &History, wanted: &Wanted) -> Result<Incidents> {
    let Wanted { time, service, limit, timezone } = wanted;
    let is_wanted = |name: &String| service.as_ref().is_none_or(|service| is_named(name, service));
    let concerns = |it: &Incident| {
        it.end.is_none_or(|end| end >= *time.start())
            && (is_wanted(&it.finding.service) || it.impact.iter().any(|it| is_wanted(&it.service)))
    };
    let (status, mut notes) = (history.status()?, Vec::from_iter(history.horizon(Kind::Incident, time)));
    let all = history.incidents(time).map(|record| record.map(|it| it.incident));
    let mut incidents = first(all, concerns, *limit, "incidents", &mut notes)?;
    for incident in &mut incidents {
        (incident.finding.evidence, incident.updates) = (vec![], vec![]);
        incident::present(incident, timezone.as_deref());
    }
    incidents.sort_by_key(|it| {
        (it.end.is_some(), it.end.is_none().then_some(it.finding.state), u32::MAX - it.start)
    });
    let deployments = first(
        history.deployments(time),
        |it| is_wanted(&it.service),
        DEPLOYMENTS_MAX,
        "deployments",
        &mut notes,
    )?;
    notes.extend(
        (!status.error.is_empty()).then(|| format!("the detector's last round failed: {}", status.error)),
    );
    Ok(Incidents { incidents, deployments, unchecked: status.unchecked(time, clock::seconds()), notes })
}

fn alerts(history: &History, Wanted { time, service, limit, timezone: _ }: &Wanted) -> Result<AlertHistory> {
    let mut notes = Vec::from_iter(history.horizon(Kind::Alerts, time));
    let all = history.alerts(time).flat_map(|events| {
        events.map_or_else(|error| vec![Err(error)], |it| it.into_iter().map(Ok).collect())
    });
    let events = first(
        all,
        |it| {
            let own = notification::service(&it.labels);
            service.as_ref().is_none_or(|service| own.is_some_and(|own| is_named(own, service)))
        },
        *limit,
        "events",
        &mut notes,
    )?;
    Ok(AlertHistory { events, notes })
}

/// The first entries that are wanted, with a note if there are more.
fn first<T>(
    all: impl Iterator<Item = Result<T>>,
    is_wanted: impl Fn(&T) -> bool,
    limit: usize,
    what: &str,
    notes: &mut Vec<String>,
) -> Result<Vec<T>> {
    let wanted = all.filter(|entry| entry.as_ref().map_or(true, &is_wanted));
    let mut found: Vec<T> = wanted.take(limit + 1).collect::<Result<_>>()?;
    if found.len() > limit {
        found.truncate(limit);
        notes
            .push(format!("only the latest {limit} {what} are listed; narrow the time range for the others"));
    }
    Ok(found)
}

async fn show(
    State(services): State<Services>,
    fleet: Fleet,
    Path(id): Path<String>,
    request: Result<Query<IncidentRequest>, QueryRejection>,
) -> Response {
    let zone = request
        .map_err(|it| it.body_text())
        .and_then(|Query(it)| check_zone(it.timezone.as_deref()).map(|()| it.timezone));
    match (zone, find(&fleet, id).await) {
        (Err(text), _) => refuse(&services, &text),
        (_, Err(response)) => response,
        (Ok(zone), Ok(mut record)) => {
            incident::present(&mut record.incident, zone.as_deref());
            api::json(StatusCode::OK, &record.incident)
        }
    }
}

async fn accept(
    State(services): State<Services>,
    fleet: Fleet,
    request: Result<Json<AcceptIncident>, JsonRejection>,
) -> Response {
    let record = match request {
        Ok(Json(AcceptIncident { id })) => find(&fleet, id).await,
        Err(rejection) => Err(refuse(&services, &rejection.body_text())),
    };
    let record = match record {
        Ok(record) if record.incident.end.is_some() => {
            return refuse(&services, "the incident has already ended");
        }
        Ok(record) => record,
        Err(response) => return response,
    };
    let now = clock::seconds();
    let acceptance = record.acceptance(now);
    let written =
        match History::of(&fleet).run(move |history| history.write_acceptance(&acceptance, now)).await {
            Ok(written) => written,
            Err(error) => return unavailable(&error),
        };
    let summary =
        vec![format!("accepted the incident {}; it ends with the detector's next round", record.incident.id)];
    let warning =
        "a service that is down or misses its objective gets a new incident; change the objective instead";
    let warnings = Vec::from_iter(record.is_failing().then(|| warning.to_owned()));
    api::json(
        StatusCode::OK,
        &ChangeResponse { summary, warnings, missing: fleet.peers.broadcast(written).await },
    )
}

async fn find(fleet: &Fleet, id: String) -> Result<incident::Record, Response> {
    let text = format!("there is no incident {:?}; incidents are kept for a year", format!("{id:.100}"));
    let record =
        History::of(fleet).run(move |history| history.incident(&id)).await.map_err(|it| unavailable(&it))?;
    record.ok_or_else(|| api::failure(StatusCode::NOT_FOUND, OptStatus::NotFound, &text))
}

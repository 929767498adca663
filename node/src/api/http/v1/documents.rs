//! Endpoints for dashboards and saved views. Reads use this node's copy of the settings.

use axum::{
    Extension, Json, Router,
    extract::{DefaultBodyLimit, Path, Query, State, rejection::JsonRejection},
    http::StatusCode,
    response::Response,
    routing::{get, post},
};
use metaflow_api::documents::{
    Dashboard, DashboardChange, DashboardParams, DashboardSummary, DocumentChanged, SavedView, ViewChange,
};
use metaflow_api::{OptStatus, endpoints as v1};
use serde::Serialize;

use crate::api::http::middleware::authorization::Identity;
use crate::api::http::{
    Services,
    api::{failure, json},
};
use crate::clock;
use crate::cluster::{client::ClusterClient, fleet::Fleet};
use crate::documents::{self, Author, Document, Edit, Error, Kind, Plan, Stored, dashboard};

/// The dashboard is a string in the request, and escaping makes it longer.
const CHANGE_BYTES_MAX: usize = 2 * documents::CONTENT_BYTES_MAX;

pub(crate) fn routes() -> Router<Services> {
    let limit = DefaultBodyLimit::max(CHANGE_BYTES_MAX);
    Router::new()
        .route(v1::DASHBOARDS.path, get(list_dashboards))
        .route(v1::DASHBOARD.path, get(show_dashboard))
        .route(v1::CHANGE_DASHBOARD.path, post(change_dashboard).layer(limit))
        .route(v1::VIEWS.path, get(list_views))
        .route(v1::CHANGE_VIEW.path, post(change_view))
}

fn summary(uid: &str, document: &Document<'_>) -> Option<DashboardSummary> {
    let title = document.current().next()?.title().to_owned();
    Some(DashboardSummary {
        uid: uid.to_owned(),
        title,
        current: document.current().map(Stored::revision).collect(),
    })
}

async fn list_dashboards(fleet: Fleet) -> Response {
    let settings = fleet.dictionary.records().settings();
    let list = blocking(move || {
        let settings = settings.borrow();
        let all = documents::all(&settings, Kind::Dashboard);
        Ok(Vec::from_iter(all.iter().filter_map(|(uid, document)| summary(uid, document))))
    });
    respond(list.await)
}

async fn show_dashboard(
    fleet: Fleet,
    Path(uid): Path<String>,
    Query(params): Query<DashboardParams>,
) -> Response {
    let settings = documents::copy(&fleet.dictionary.records().settings().borrow(), Kind::Dashboard, &uid);
    let found = blocking(move || {
        let document = documents::one(&settings, Kind::Dashboard, &uid);
        let summary = summary(&uid, &document)
            .ok_or_else(|| Error::Unknown(format!("there is no dashboard {uid:?}")))?;
        let is_wanted =
            |it: &&Stored<'_>| params.version.as_ref().is_none_or(|wanted| *wanted == it.revision().version);
        let stored = document.current().chain(document.history()).find(is_wanted);
        let stored =
            stored.ok_or_else(|| Error::Unknown("the dashboard no longer has this version".to_owned()))?;
        let dashboard::Parsed { json, ignored, .. } = dashboard::parse(&stored.content()?)?;
        let history = document.history().map(Stored::revision).collect();
        Ok(Dashboard { summary, version: stored.revision().version, json, ignored, history })
    });
    respond(found.await)
}

async fn list_views(fleet: Fleet) -> Response {
    let settings = fleet.dictionary.records().settings();
    let list = blocking(move || {
        let (settings, mut views) = (settings.borrow(), Vec::new());
        for (id, document) in documents::all(&settings, Kind::View) {
            let (page, name) = id.split_once('/').unwrap_or_default();
            for stored in document.current() {
                let (name, page) = (name.to_owned(), page.to_owned());
                views.push(SavedView { name, page, query: stored.content()?, revision: stored.revision() });
            }
        }
        Ok(views)
    });
    respond(list.await)
}

async fn change_dashboard(
    State(cluster): State<ClusterClient>,
    fleet: Fleet,
    identity: Option<Extension<Identity>>,
    request: Result<Json<DashboardChange>, JsonRejection>,
) -> Response {
    let change = async {
        let (kind, author) = (Kind::Dashboard, author(&cluster, identity));
        match request.map_err(|rejection| Error::Invalid(rejection.body_text()))?.0 {
            DashboardChange::Save { json, replaces, dry_run } => {
                let settings = fleet.dictionary.records().settings();
                let parse = move || {
                    let titles = documents::titles(&settings.borrow(), kind);
                    dashboard::parse_among(&json, &titles)
                };
                let dashboard::Parsed { uid, title, json, ignored } = blocking(parse).await?;
                let edit = Edit { kind, id: uid, title, content: Some(json), replaces };
                Ok(DocumentChanged { ignored, ..apply(&fleet, edit, author, dry_run).await? })
            }
            DashboardChange::Delete { uid, replaces } => {
                let edit = Edit { kind, id: uid, title: String::new(), content: None, replaces };
                apply(&fleet, edit, author, false).await
            }
        }
    };
    respond(change.await)
}

async fn change_view(
    State(cluster): State<ClusterClient>,
    fleet: Fleet,
    identity: Option<Extension<Identity>>,
    request: Result<Json<ViewChange>, JsonRejection>,
) -> Response {
    let change = async {
        let edit = match request.map_err(|rejection| Error::Invalid(rejection.body_text()))?.0 {
            ViewChange::Save { name, page, query, replaces } => {
                Edit::view(&page, &name, Some(query), replaces)?
            }
            ViewChange::Delete { name, page, replaces } => Edit::view(&page, &name, None, replaces)?,
        };
        apply(&fleet, edit, author(&cluster, identity), false).await
    };
    respond(change.await)
}

/// A request that another node has forwarded has no identity; that node's audit log has it.
fn author(cluster: &ClusterClient, identity: Option<Extension<Identity>>) -> Author {
    let who = identity.map(|identity| identity.0).unwrap_or_default().who();
    Author { who, node_id: cluster.own_id(), now: clock::seconds() }
}

async fn apply(
    fleet: &Fleet,
    edit: Edit,
    author: Author,
    is_dry_run: bool,
) -> Result<DocumentChanged, Error> {
    let (records, kind, id) = (fleet.dictionary.records().clone(), edit.kind, edit.id.clone());
    let (version, written) = blocking(move || {
        let (packed, mut plan) = (documents::pack(&edit)?, Plan::default());
        if is_dry_run {
            return Ok((String::new(), Vec::new()));
        }
        let mut written = records.update_settings(|settings| {
            plan = documents::plan(settings, &edit, &packed, &author)?;
            Ok::<_, Error>(std::mem::take(&mut plan.writes))
        })?;
        for (key, body) in &plan.retired {
            written.extend(records.retire_setting(key, body)?);
        }
        Ok((plan.version, written))
    })
    .await?;
    let is_unchanged = written.is_empty() && !is_dry_run;
    let missing = fleet.peers.broadcast(written).await;
    let settings = fleet.dictionary.records().settings();
    let mut others =
        Vec::from_iter(documents::one(&settings.borrow(), kind, &id).current().map(Stored::revision));
    others.retain(|revision| revision.version != version);
    Ok(DocumentChanged { id, version, others, is_unchanged, ignored: Vec::new(), missing })
}

async fn blocking<T: Send + 'static>(
    work: impl FnOnce() -> Result<T, Error> + Send + 'static,
) -> Result<T, Error> {
    tokio::task::spawn_blocking(work).await.map_err(|error| Error::Failed(error.to_string()))?
}

fn respond(result: Result<impl Serialize, Error>) -> Response {
    let error = match result {
        Ok(value) => return json(StatusCode::OK, &value),
        Err(error) => error,
    };
    let (status, name) = match error {
        Error::Invalid(_) => (StatusCode::BAD_REQUEST, OptStatus::InvalidParameters),
        Error::Unknown(_) => (StatusCode::NOT_FOUND, OptStatus::NotFound),
        Error::Conflict(_) => (StatusCode::CONFLICT, OptStatus::Unsafe),
        Error::Failed(_) | Error::Settings(_) => (StatusCode::INTERNAL_SERVER_ERROR, OptStatus::ServerError),
    };
    failure(status, name, &error.to_string())
}

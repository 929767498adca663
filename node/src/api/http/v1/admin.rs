//! Endpoints for tokens, the audit log and backups.

use axum::{
    Extension, Json, Router,
    extract::{Query, State, rejection::JsonRejection},
    http::StatusCode,
    response::Response,
    routing::{get, post},
};
use metaflow_actors::metadata::records::settings::{SettingsMap, Write};
use metaflow_actors::store::Store;
use metaflow_api::OptStatus;
use metaflow_api::admin::{
    AuditEntry, AuditFilter, BackupRequest, CreateToken, CreatedToken, RevokeToken, Revoked,
};
use metaflow_api::agents::MissingNode;
use metaflow_api::endpoints as v1;
use tokio::task::spawn_blocking;

use crate::api::http::{
    Services,
    api::{failure, json},
    middleware::authorization::Identity,
};
use crate::auth::tokens::{self, SharedTokens, cluster::TokenError};
use crate::backup::{StartError, revocations};
use crate::clock;
use crate::cluster::{admission, fleet::Fleet};

const AUDIT_ENTRIES_DEFAULT: usize = 100;

pub(crate) fn routes() -> Router<Services> {
    Router::new()
        .route(v1::TOKENS.path, get(list_tokens).post(create_token))
        .route(v1::REVOKE_TOKEN.path, post(revoke_token))
        .route(v1::AUDIT.path, get(audit))
        .route(v1::BACKUP.path, get(latest_backup).post(start_backup))
}

/// The unused `Fleet` makes this respond with 503 until the cluster's tokens are loaded.
async fn list_tokens(State(services): State<Services>, _: Fleet) -> Response {
    json(StatusCode::OK, &services.guard.tokens().map(SharedTokens::list).unwrap_or_default())
}

async fn create_token(
    State(services): State<Services>,
    fleet: Fleet,
    who: Option<Extension<Identity>>,
    request: Result<Json<CreateToken>, JsonRejection>,
) -> Result<Response, Response> {
    let Json(request) = request.map_err(rejected)?;
    let Some(known) = services.guard.tokens() else {
        return Err(invalid(
            "this node requires no tokens: create the first one with `metaflow ctl token create --file \
             FILE`, and set http.tokens_file",
        ));
    };
    if known.is_in_file(&request.name) {
        return Err(invalid(&format!(
            "http.tokens_file has a token named {}: choose another name",
            request.name
        )));
    }
    let mut token = tokens::generate().map_err(|error| server_error(&error.to_string()))?;
    if request.scopes.iter().any(|scope| scope.is_join()) {
        let ca = admission::ca(&services.inspector.config).map_err(|error| invalid(&format!("{error:#}")))?;
        token = metaflow_join::protocol::pinned(&token, &ca);
    }
    // A forwarded request does not say who sent it; the audit log does.
    let (secret, who) = (token.clone(), who.map(|identity| identity.who()).unwrap_or_default());
    let plan = move |kept: &_| tokens::cluster::plan_create(kept, &request, &secret, &who, clock::seconds());
    let missing = change(&services, &fleet, plan).await?;
    Ok(json(StatusCode::OK, &CreatedToken { token, missing }))
}

async fn revoke_token(
    State(services): State<Services>,
    fleet: Fleet,
    store: Store,
    request: Result<Json<RevokeToken>, JsonRejection>,
) -> Result<Response, Response> {
    let Json(RevokeToken { name }) = request.map_err(rejected)?;
    let is_in_file = services.guard.tokens().is_some_and(|tokens| tokens.is_in_file(&name));
    let plan = move |kept: &_| match tokens::cluster::plan_revoke(kept, &name) {
        Err(TokenError::Unknown(_)) if is_in_file => Err(TokenError::Invalid(format!(
            "{name} is in http.tokens_file: delete its [[token]] block from that file on every node"
        ))),
        planned => planned,
    };
    let missing = change(&services, &fleet, plan).await?;
    let saved = revocations::save(&store, fleet.dictionary.records()).await;
    let backup_error = saved.err().map(|error| format!("{error:#}"));
    Ok(json(StatusCode::OK, &Revoked { missing, backup_error }))
}

/// Changes the tokens or logouts on all nodes. Returns those that were not reached.
pub(crate) async fn change(
    services: &Services,
    fleet: &Fleet,
    plan: impl FnOnce(&SettingsMap) -> Result<Vec<Write>, TokenError> + Send + 'static,
) -> Result<Vec<MissingNode>, Response> {
    let records = fleet.dictionary.records().clone();
    let written = spawn_blocking(move || records.update_access_settings(plan)).await;
    let written =
        written.map_err(|error| server_error(&error.to_string()))?.map_err(|error| match error {
            TokenError::Invalid(text) => invalid(&text),
            TokenError::Unknown(_) => failure(StatusCode::NOT_FOUND, OptStatus::NotFound, &error.to_string()),
            TokenError::Settings(_) => server_error(&error.to_string()),
        })?;
    let mut missing = fleet.peers.broadcast(written).await;
    // A node that is presumed dead may still serve clients behind a partition.
    let view = services.cluster.view();
    missing.extend(view.dead().filter_map(|member| {
        let (node_id, address) = (member.node_id, member.metadata.grpc?);
        Some(MissingNode { node_id, address, reason: "it is dead".to_owned() })
    }));
    missing.sort_by_key(|node| node.node_id);
    missing.dedup_by_key(|node| node.node_id);
    Ok(missing)
}

async fn audit(fleet: Fleet, Query(filter): Query<AuditFilter>) -> Response {
    let (records, limit) =
        (fleet.dictionary.records().clone(), filter.limit.unwrap_or(AUDIT_ENTRIES_DEFAULT));
    let read = move || -> anyhow::Result<Vec<AuditEntry>> {
        records.read_audit(limit)?.iter().map(|body| Ok(serde_json::from_slice(body)?)).collect()
    };
    match spawn_blocking(read).await.unwrap_or_else(|error| Err(error.into())) {
        Ok(entries) => json(StatusCode::OK, &entries),
        Err(error) => server_error(&format!("failed to read the audit log: {error:#}")),
    }
}

async fn start_backup(
    State(services): State<Services>,
    request: Result<Json<BackupRequest>, JsonRejection>,
) -> Result<Response, Response> {
    let Json(request) = request.map_err(rejected)?;
    let backups = services.backups.require().map_err(|starting| server_error(&starting))?;
    match backups.start(&request).await {
        Ok(backup) => Ok(json(StatusCode::OK, &backup)),
        Err(error @ StartError::Running) => {
            Err(failure(StatusCode::CONFLICT, OptStatus::Unsafe, &error.to_string()))
        }
        Err(error) => Err(server_error(&error.to_string())),
    }
}

async fn latest_backup(State(services): State<Services>) -> Response {
    match services.backups.get().and_then(|backups| backups.latest()) {
        Some(backup) => json(StatusCode::OK, &backup),
        None => failure(
            StatusCode::NOT_FOUND,
            OptStatus::NotFound,
            "this node has run no backup since it started",
        ),
    }
}

pub(crate) fn rejected(rejection: JsonRejection) -> Response {
    failure(rejection.status(), OptStatus::InvalidParameters, &rejection.body_text())
}

pub(crate) fn invalid(text: &str) -> Response {
    failure(StatusCode::BAD_REQUEST, OptStatus::InvalidParameters, text)
}

pub(crate) fn server_error(text: &str) -> Response {
    failure(StatusCode::SERVICE_UNAVAILABLE, OptStatus::ServerError, text)
}

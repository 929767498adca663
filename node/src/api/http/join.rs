//! The endpoints through which members join and renew their certificates (see `metaflow_join`).
//!
//! They work during startup, because the first node waits for a store server that has yet to join.

use std::net::IpAddr;

use axum::{
    Extension, Json, Router,
    extract::{State, rejection::JsonRejection},
    http::StatusCode,
    response::Response,
    routing::post,
};
use metaflow_api::OptStatus;
use metaflow_join::authority::{Issued, Role, Subject, now};
use metaflow_join::protocol::{CA_PATH, Join, Joined, Needs, RENEW_PATH, Renew, Renewed, join_path};

use super::v1::admin::{invalid, rejected, server_error};
use super::{Services, api, caller};
use crate::api::receivers::SenderAddress;
use crate::cluster::admission;
use crate::cluster::membership::View;

type Sender = Option<Extension<SenderAddress>>;

pub(super) fn routes() -> Router<Services> {
    let routes = Router::new().route(CA_PATH, post(ca)).route(RENEW_PATH, post(renew));
    Role::ALL.into_iter().fold(routes, |routes, role| {
        let handler = move |State(services), sender, request| join(services, role, sender, request);
        routes.route(join_path(role), post(handler))
    })
}

async fn ca(State(services): State<Services>) -> Result<Response, Response> {
    Ok(api::json(StatusCode::OK, &admission::ca(&services.inspector.config).map_err(refused)?))
}

async fn join(
    services: Services,
    role: Role,
    sender: Sender,
    request: Result<Json<Join>, JsonRejection>,
) -> Result<Response, Response> {
    let (Json(request), config) = (request.map_err(rejected)?, &services.inspector.config);
    let authority = admission::authority(config).map_err(failed)?.ok_or_else(|| {
        invalid(
            "this node does not have the CA's key: join through the one on which `metaflow init` ran, or one \
             that joined with --ca-key",
        )
    })?;
    let (view, sender) = (services.cluster.view(), sender.map(|Extension(SenderAddress(ip))| ip));
    let subject = subject(role, &request, sender, &view).map_err(refused)?;
    let lifetime = config.join.certificate_lifetime;
    let certificate =
        authority.issue(&subject, &request.signing_request, now(), lifetime).map_err(refused)?;
    let store_passwords =
        (role != Role::Agent).then(|| admission::store_passwords(config)).transpose().map_err(failed)?;
    let mut settings = None;
    if role == Role::Node && request.needs != Needs::Nothing {
        let components = services.inspector.components.get();
        let store = &components.ok_or_else(|| server_error("the node is waiting for its store"))?.store;
        let ids = admission::claim_ids(store, &view, config.join.node_ids, request.needs).await;
        let ids = ids.map_err(|error| server_error(&format!("failed to claim a node ID: {error}")))?;
        let ids =
            ids.ok_or_else(|| invalid("this node has no IDs left in join.node_ids: use another signer"))?;
        settings = Some(admission::node_settings(config, store, ids).map_err(failed)?);
    }
    let (who, node_id) = (caller::principal(), settings.as_ref().map(|it| it.node_id));
    let (who, role, name) = (who.as_str(), role.name(), subject.name());
    tracing::info!(target: "audit", who, ?sender, role, name, node_id, "audit: a member has joined");
    let nodes = admission::nodes(&view);
    Ok(api::json(StatusCode::OK, &Joined { certificate, nodes, store_passwords, settings }))
}

/// The role comes from the path, which the token was checked for.
fn subject(role: Role, request: &Join, sender: Option<IpAddr>, view: &View) -> anyhow::Result<Subject> {
    let address = || match request.address.map(|it| it.to_canonical()) {
        Some(address) if !address.is_unspecified() => Ok(address),
        _ => Err(anyhow::anyhow!("a {} needs the IP address at which others reach it", role.name())),
    };
    match role {
        Role::Agent => Ok(Subject::agent()),
        Role::Node => Subject::node([vec![address()?.to_string()], request.host_names.clone()].concat()),
        Role::Store => {
            let address = address()?;
            // With such a certificate, it could collect the tokens that clients send to that node.
            let is_node = view.members.iter().any(|it| it.metadata.http.is_some_and(|it| it.ip() == address));
            let is_own = sender.is_some_and(|it| it.to_canonical() == address);
            anyhow::ensure!(!is_node || is_own, "{address} is a node's address: join from that machine");
            Ok(Subject::store(address))
        }
    }
}

async fn renew(
    State(services): State<Services>,
    request: Result<Json<Renew>, JsonRejection>,
) -> Result<Response, Response> {
    let (Json(Renew { certificate, signing_request }), now) = (request.map_err(rejected)?, now());
    let config = &services.inspector.config;
    let ca = admission::ca(config).map_err(refused)?;
    let issued = Issued::parse(&certificate)
        .and_then(|issued| issued.verify(&ca, &signing_request, now).map(|()| issued))
        .map_err(|error| api::failure(StatusCode::FORBIDDEN, OptStatus::Forbidden, &format!("{error:#}")))?;
    let authority = if issued.is_due(now) { admission::authority(config).map_err(failed)? } else { None };
    let lifetime = config.join.certificate_lifetime;
    let certificate = authority.map(|it| it.issue(&issued.subject, &signing_request, now, lifetime));
    let certificate = certificate.transpose().map_err(failed)?;
    Ok(api::json(StatusCode::OK, &Renewed { certificate, nodes: admission::nodes(&services.cluster.view()) }))
}

fn refused(error: anyhow::Error) -> Response {
    invalid(&format!("{error:#}"))
}

fn failed(error: anyhow::Error) -> Response {
    api::failure(StatusCode::INTERNAL_SERVER_ERROR, OptStatus::ServerError, &format!("{error:#}"))
}

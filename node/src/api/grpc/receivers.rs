//! Authorizes the calls of OTLP and SkyWalking, and passes them to the receivers.

use std::sync::Arc;

use axum::{
    body::{Body, Bytes},
    extract::Request,
    http::HeaderMap,
    response::Response,
};
use futures::{StreamExt as _, TryStreamExt as _, stream::BoxStream};
use metaflow_intake_formats::Call;
use metaflow_intake_server::grpc;
use metaflow_quota::Principal;
use tonic::Status;

use super::{AgentContext, caller::Caller};
use crate::api::receivers::{Sender, SenderAddress, credentials};
use crate::auth::tokens::AuthError;

type Chunks = BoxStream<'static, Result<Bytes, Status>>;

/// Serves the calls that no other service has.
pub(super) async fn serve(context: Arc<AgentContext>, request: Request) -> Response {
    let (head, body) = request.into_parts();
    let (Some(call), Some(&SenderAddress(address))) =
        (Call::for_path(head.uri.path()), head.extensions.get())
    else {
        return Status::unimplemented("").into_http();
    };
    match authorize(&context, &call, &head.headers, body) {
        Ok((token, chunks)) => {
            let sender = Sender { address, principal: token.unwrap_or_else(|| Principal::address(address)) };
            head.extensions.get().into_iter().for_each(Caller::mark_sender);
            let stop = &context.stop.accepting;
            grpc::serve(&context.receivers, call, sender, &head.headers, chunks, stop).await.map(Body::new)
        }
        Err(status) => status.into_http(),
    }
}

/// Checks the token, and returns it with the call's data for as long as the token is valid.
fn authorize(
    context: &AgentContext,
    call: &Call,
    headers: &HeaderMap,
    body: Body,
) -> Result<(Option<Principal>, Chunks), Status> {
    let chunks = body.into_data_stream().map_err(|error| Status::cancelled(error.to_string()));
    let Some(tokens) = &context.tokens else { return Ok((None, chunks.boxed())) };
    let presented = credentials::bearer(call.protocol(), headers, "");
    let scope = credentials::scope(call.protocol());
    let grant = tokens.authorize(presented.as_deref(), scope).map_err(|error| {
        context.receivers.metrics.refused(call.protocol(), error.name());
        // Senders retry on this status.
        if error == AuthError::Locked {
            return Status::unavailable("the node's tokens file is missing or invalid");
        }
        Status::unauthenticated(format!("a token with the scope ingest or {scope} is required"))
    })?;
    Ok((
        Some(grant.principal.clone()),
        grant.limit(chunks, || Status::unauthenticated("the token was revoked")).boxed(),
    ))
}

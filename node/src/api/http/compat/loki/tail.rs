//! Live tailing over a WebSocket. It ends when the client leaves, its token is revoked or a poll fails.

use std::{pin::pin, sync::Arc, time::Duration};

use axum::{
    extract::{Request, State},
    http::{HeaderMap, StatusCode, header},
    response::{IntoResponse as _, Response},
};
use base64::{Engine as _, engine::general_purpose::STANDARD};
use futures::{Sink, SinkExt as _, StreamExt as _, future};
use hyper::upgrade::OnUpgrade;
use hyper_util::rt::TokioIo;
use metaflow_actors::{
    querier::{Querier, tail::poll},
    store::Store,
};
use metaflow_logql::api::Tail;
use metaflow_query::language::Parameters;
use metaflow_schema::tables::LOGS;
use ring::digest;
use tokio::time::timeout;
use tokio_tungstenite::{
    WebSocketStream,
    tungstenite::protocol::{CloseFrame, Message, Role, WebSocketConfig, frame::coding::CloseCode},
};

use crate::api::connections::WRITE_TIMEOUT;
use crate::api::http::{
    Services, api, caller,
    compat::prometheus::{Blocking, Failure, classify, evaluate, refused_as_text, tenant},
    connection::AfterUpgrade,
    middleware::authorization::Identity,
};
use crate::auth::tokens::Grant;
use crate::clock;

const POLL_INTERVAL: Duration = Duration::from_secs(1);
/// Clients send only control frames, which are far smaller.
const RECEIVED_BYTES_MAX: usize = 4 << 10;
/// From RFC 6455.
const HANDSHAKE_SUFFIX: &str = "258EAFA5-E914-47DA-95CA-C5AB0DC85B11";
const REASON_BYTES_MAX: usize = 123;

pub(super) async fn open(State(services): State<Services>, mut request: Request) -> Response {
    let extensions = request.extensions_mut();
    let (upgrade, grant) = (
        extensions.remove::<OnUpgrade>(),
        extensions.remove::<Identity>().and_then(|identity| identity.grant),
    );
    let upgrade = upgrade.zip(extensions.remove::<AfterUpgrade>());
    let Some(((upgrade, after_upgrade), accept)) = upgrade.zip(accept_key(request.headers())) else {
        return (StatusCode::BAD_REQUEST, "tail needs a WebSocket connection").into_response();
    };
    let permit = match services.quotas.tails.acquire(1) {
        Ok(permit) => permit,
        Err(refusal) => return refusal.into_response(),
    };
    let parameters = Parameters::parse(b"", request.uri().query().unwrap_or_default());
    let parameters = parameters.with(Parameters::TENANT, &tenant(&request));
    let parse = move |_: &Blocking| Some(Tail::new(&parameters, clock::nanoseconds()));
    let parsed = api::with_querier_or(&services, refused_as_text, |it| evaluate(&services, it, None, parse));
    let tail = match parsed.await {
        Ok((tail, _)) => tail,
        Err(response) => return response,
    };
    let session = async move {
        let _permit = permit;
        if let Ok(upgraded) = upgrade.await {
            run(TokioIo::new(upgraded), &services, tail, grant).await;
        }
    };
    let session = caller::scope(caller::principal(), caller::description(), session);
    if after_upgrade.0.try_send(Box::pin(session)).is_err() {
        return (StatusCode::BAD_REQUEST, "the connection has already been upgraded").into_response();
    }
    let headers = [
        (header::CONNECTION, "Upgrade"),
        (header::UPGRADE, "websocket"),
        (header::SEC_WEBSOCKET_ACCEPT, &accept),
    ];
    (StatusCode::SWITCHING_PROTOCOLS, headers).into_response()
}

/// The proof that completes a WebSocket handshake, if the request starts one.
fn accept_key(headers: &HeaderMap) -> Option<String> {
    let is_websocket = headers.get(header::UPGRADE)?.as_bytes().eq_ignore_ascii_case(b"websocket")
        && headers.get(header::SEC_WEBSOCKET_VERSION)? == "13";
    let key = [headers.get(header::SEC_WEBSOCKET_KEY)?.as_bytes(), HANDSHAKE_SUFFIX.as_bytes()].concat();
    is_websocket.then(|| STANDARD.encode(digest::digest(&digest::SHA1_FOR_LEGACY_USE_ONLY, &key)))
}

async fn run(
    stream: TokioIo<hyper::upgrade::Upgraded>,
    services: &Services,
    tail: Tail,
    grant: Option<Grant>,
) {
    let limit = Some(RECEIVED_BYTES_MAX);
    let config = WebSocketConfig::default().max_message_size(limit).max_frame_size(limit);
    let (mut sink, received) =
        WebSocketStream::from_raw_socket(stream, Role::Server, Some(config)).await.split();
    let revoked = async {
        match grant {
            Some(grant) => grant.revoked().await,
            None => future::pending().await,
        }
    };
    // Reading also responds to pings and to a close frame.
    let mut left = pin!(received.take_while(|message| future::ready(message.is_ok())).count());
    let mut reason = tokio::select! {
        reason = follow(&mut sink, services, tail) => reason,
        () = revoked => "the token was revoked".to_owned(),
        _ = &mut left => return,
    };
    reason.truncate(reason.floor_char_boundary(REASON_BYTES_MAX));
    let close = Message::Close(Some(CloseFrame { code: CloseCode::Error, reason: reason.into() }));
    // Wait for the client to confirm, or a reset could discard the reason. It may also have gone away.
    drop(timeout(WRITE_TIMEOUT, future::join(sink.send(close), left)).await);
}

/// Sends new lines until that fails, and returns why.
async fn follow(sink: &mut (impl Sink<Message> + Unpin), services: &Services, tail: Tail) -> String {
    let tail = Arc::new(tail);
    let read = |querier, inserts| {
        let tail = Arc::clone(&tail);
        evaluate(services, querier, None, move |backend: &Blocking| Some(tail.read(backend, inserts)))
    };
    let mut cursor = None;
    loop {
        let mut reason = "the node is starting".to_owned();
        let explain = |failure: &Failure| reason = classify(failure).3;
        let run = |querier: Querier<Store>| async move {
            poll(&querier, &LOGS, cursor, clock::cluster_milliseconds(), read).await.inspect_err(explain)
        };
        let Ok(((mut update, next), partial)) = api::with_querier_or(services, refused_as_text, run).await
        else {
            return reason;
        };
        update.warnings.extend(partial.map(|partial| partial.message));
        // A ping keeps proxies from closing an idle connection, and finds a client that has vanished.
        let message = update.into_message().map_or_else(|| Message::Ping(vec![].into()), Message::text);
        if !timeout(WRITE_TIMEOUT, sink.send(message)).await.is_ok_and(|sent| sent.is_ok()) {
            return "the client reads too slowly".to_owned();
        }
        cursor = Some(next);
        tokio::time::sleep(POLL_INTERVAL).await;
    }
}

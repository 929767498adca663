//! Lets pages of the sites in `receivers.allowed_origins` send to Sentry's receiver (CORS).
//!
//! This is the only exception from `cross_site`. It covers no path that reads anything, and such a request
//! needs a token like any other sender's.

use axum::{
    extract::{Request, State},
    http::{HeaderValue, Method, StatusCode, header},
    middleware::Next,
    response::{IntoResponse as _, Response},
};
use metaflow_intake_formats::Protocol;

use crate::api::http::Services;

/// Middleware that precedes authorization.
pub(crate) async fn allow(State(services): State<Services>, mut request: Request, next: Next) -> Response {
    let is_sdk = matches!(*request.method(), Method::POST | Method::OPTIONS)
        && Protocol::for_path(request.uri().path()) == Some(Protocol::Sentry);
    let allowed = &services.inspector.config.receivers.allowed_origins;
    let is_allowed = |origin: &&HeaderValue| {
        is_sdk && allowed.iter().any(|it| it == "*" || it.as_bytes().eq_ignore_ascii_case(origin.as_bytes()))
    };
    let Some(origin) = request.headers().get(header::ORIGIN).filter(is_allowed).cloned() else {
        return next.run(request).await;
    };
    let response = if request.method() == Method::OPTIONS {
        let headers = [
            (header::ACCESS_CONTROL_ALLOW_METHODS, "POST"),
            (
                header::ACCESS_CONTROL_ALLOW_HEADERS,
                "content-type, content-encoding, x-sentry-auth, sentry-trace, baggage",
            ),
            (header::ACCESS_CONTROL_MAX_AGE, "3600"),
        ];
        (StatusCode::NO_CONTENT, headers).into_response()
    } else {
        // From here on it is like a request from a program, without the credentials that a browser adds.
        for name in ["origin", "sec-fetch-site", "cookie", "authorization"] {
            request.headers_mut().remove(name);
        }
        next.run(request).await
    };
    let headers = [(header::ACCESS_CONTROL_EXPOSE_HEADERS, "retry-after"), (header::VARY, "origin")];
    ([(header::ACCESS_CONTROL_ALLOW_ORIGIN, origin)], headers, response).into_response()
}

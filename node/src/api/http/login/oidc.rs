//! The two pages of a login through OpenID Connect. Browsers show their errors, so those are plain text.

use std::time::Duration;

use axum::{
    extract::{Query, State},
    http::{HeaderMap, StatusCode, Uri, header},
    response::{AppendHeaders, IntoResponse, Redirect, Response},
};
use cookie::SameSite;
use metaflow_quota::Principal;
use serde::{Deserialize, Serialize};

use super::{cookie, start_session};
use crate::api::http::{Services, ui};
use crate::auth::cluster_secret::Purpose;
use crate::auth::oidc::{Challenge, Provider};
use crate::auth::sessions::{self, Subject, User};
use crate::clock;

const ATTEMPT_COOKIE: &str = "metaflow_login";
/// The time that a user has at the provider.
const ATTEMPT_SECONDS: u32 = 900;
/// These two keep the cookies within the 4 KiB that browsers store.
const NEXT_BYTES_MAX: usize = 2_000;
const GROUPS_MAX: usize = 8;

#[derive(Deserialize)]
pub(super) struct Start {
    #[serde(default)]
    next: String,
}

#[derive(Default, Deserialize)]
#[serde(default)]
pub(super) struct Callback {
    state: String,
    code: Option<String>,
    error: String,
    error_description: String,
}

/// A login in progress.
#[derive(Serialize, Deserialize)]
struct Attempt {
    challenge: Challenge,
    next: String,
    /// Unix seconds.
    expires: u32,
}

pub(super) async fn start(
    State(services): State<Services>,
    Query(Start { next }): Query<Start>,
) -> Result<Response, Response> {
    let provider = services.guard.oidc.as_ref().ok_or_else(not_configured)?;
    let (url, challenge) = provider.start().await.map_err(|error| provider_failure(&error))?;
    let next = if is_page(&next) { next } else { "/".to_owned() };
    let attempt = Attempt { challenge, next, expires: clock::seconds() + ATTEMPT_SECONDS };
    let value = sessions::sign(&services.guard.secret, Purpose::LoginAttempt, &attempt);
    let cookie = attempt_cookie(provider, value, ATTEMPT_SECONDS);
    Ok(([(header::SET_COOKIE, cookie)], Redirect::to(&url)).into_response())
}

pub(super) async fn finish(
    State(services): State<Services>,
    headers: HeaderMap,
    Query(Callback { state, code, error, error_description }): Query<Callback>,
) -> Result<Response, Response> {
    let provider = services.guard.oidc.as_ref().ok_or_else(not_configured)?;
    let attempt: Option<Attempt> =
        services.guard.signed_cookie(&headers, ATTEMPT_COOKIE, Purpose::LoginAttempt);
    let Attempt { challenge, next, .. } =
        attempt.filter(|it| it.challenge.state == state && clock::seconds() < it.expires).ok_or_else(
            || failure(StatusCode::BAD_REQUEST, "it has expired, or did not start in this browser"),
        )?;
    let refused =
        || failure(StatusCode::FORBIDDEN, &format!("the provider says {error}: {error_description}"));
    let code = code.ok_or_else(refused)?;
    let _lease = services.quotas.logins.acquire(1).map_err(IntoResponse::into_response)?;
    let finished = Box::pin(provider.finish(code, challenge)).await;
    let User { name, groups } = finished.map_err(|error| provider_failure(&error))?;
    let principal = Principal::user(&name);
    services.quotas.charge_audit(&principal, 0).map_err(IntoResponse::into_response)?;
    let roles = &services.guard.roles;
    if roles.of(&name, &groups).is_none() {
        tracing::info!(target: "audit", who = %principal, "audit: refused a user without a role");
        let text =
            format!("neither {name} nor the groups {groups:?} are in [roles] of the node's configuration");
        return Err(failure(StatusCode::FORBIDDEN, &text));
    }
    let relevant = roles.groups().filter(|group| groups.iter().any(|own| own == group));
    let user = User { name, groups: relevant.take(GROUPS_MAX).map(str::to_owned).collect() };
    let session = start_session(&services, &principal, Subject::User(user), is_https(provider));
    let cookies = [session, attempt_cookie(provider, String::new(), 0)].map(|it| (header::SET_COOKIE, it));
    Ok((AppendHeaders(cookies), Redirect::to(&format!("{}{next}", provider.public_url))).into_response())
}

/// A login leads only to the UI, so that a link to it can neither leave this site nor call the API.
fn is_page(next: &str) -> bool {
    // Browsers resolve dot segments, also encoded ones, and take a backslash for a slash.
    let is_plain = |path: &str| !["..", "%2e", "\\", "//"].iter().any(|it| path.to_lowercase().contains(it));
    let is_ui = next.parse::<Uri>().is_ok_and(|uri| is_plain(uri.path()) && ui::is_public(uri.path()));
    is_ui && next.starts_with('/') && next.is_ascii() && next.len() <= NEXT_BYTES_MAX
}

/// It is `Lax`, because the browser returns from another site.
fn attempt_cookie(provider: &Provider, value: String, seconds: u32) -> String {
    let lifetime = Duration::from_secs(seconds.into());
    cookie(ATTEMPT_COOKIE, value, lifetime, is_https(provider)).same_site(SameSite::Lax).to_string()
}

fn is_https(provider: &Provider) -> bool {
    provider.public_url.starts_with("https:")
}

fn not_configured() -> Response {
    failure(StatusCode::NOT_FOUND, "oidc.issuer is not set")
}

fn provider_failure(error: &anyhow::Error) -> Response {
    failure(StatusCode::BAD_GATEWAY, &format!("{error:#}"))
}

fn failure(status: StatusCode, reason: &str) -> Response {
    let text = format!("The login failed: {reason}.\n\nOpen MetaFlow to try again.\n");
    (status, [(header::X_CONTENT_TYPE_OPTIONS, "nosniff")], text).into_response()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_login_returns_only_to_the_ui() {
        assert!(is_page("/") && is_page("/service/a.b?from=1..2"));
        for other in [
            "",
            "@evil.example",
            "//map",
            "http://evil.example/map",
            "/v1/query/?sql=1",
            "/map/../v1/top",
            "/map/%2E./v1/top",
            "/map\n",
        ] {
            assert!(!is_page(other), "{other}");
        }
    }
}

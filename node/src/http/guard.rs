//! Who may ask what over HTTP: one rule for all routes.
//!
//! Web pages of other sites are refused on every node (`cross_site`). Tokens are asked for where there is a
//! tokens file; a node without one listens on loopback, or its operator wrote `insecure = true`. What is not
//! known to read needs the widest scope, so that a new endpoint is not open by mistake.

use axum::{
    body::{Body, HttpBody as _},
    extract::{Request, State},
    http::{HeaderValue, Method, StatusCode, header},
    middleware::Next,
    response::Response,
};

use super::{
    Services, api,
    cross_site::{self, Names},
};
use crate::tokens::{Grant, Refusal, Scope, SharedTokens};

/// What requests are checked with.
#[derive(Debug, Clone)]
pub(crate) struct Guard {
    /// None: nobody needs one.
    tokens: Option<SharedTokens>,
    names: Names,
}

impl Guard {
    pub(crate) fn new(tokens: Option<SharedTokens>, names: Names) -> Self {
        Self { tokens, names }
    }

    fn check(&self, request: &Request) -> Result<Option<Grant>, Refused> {
        let head = request.headers();
        self.names.check(head).map_err(Refused::Site)?;
        let Some(scope) = needed(request.method(), request.uri().path()) else { return Ok(None) };
        let authorization = head.get(header::AUTHORIZATION).map(HeaderValue::as_bytes);
        let grant = self.tokens.as_ref().map(|tokens| tokens.authorize(authorization, scope)).transpose();
        let grant = grant.map_err(|refusal| Refused::Token(refusal, scope))?;
        if scope == Scope::Admin {
            cross_site::check_change(head).map_err(Refused::Site)?;
        }
        Ok(grant)
    }
}

/// Why a request is not let in.
enum Refused {
    Site(cross_site::Refusal),
    Token(Refusal, Scope),
}

/// Statements come as POST, but they only read.
const READING_POSTS: [&str; 4] = ["/v1/query", "/v1/query/", super::trace::PATH, super::profile::PATH];

/// What a request needs; none for what everybody may see: whether the node lives, and the web page, which
/// contains no data.
pub(super) fn needed(method: &Method, path: &str) -> Option<Scope> {
    let is_get = matches!(*method, Method::GET | Method::HEAD);
    if is_get && (super::page::is_public(path) || path.starts_with("/health/")) {
        return None;
    }
    if is_get || (*method == Method::POST && READING_POSTS.contains(&path)) {
        return Some(Scope::Read);
    }
    Some(Scope::Admin)
}

/// Lets a request pass, or answers it.
pub(super) async fn check(State(services): State<Services>, request: Request, next: Next) -> Response {
    match services.guard.check(&request) {
        Ok(None) => next.run(request).await,
        Ok(Some(grant)) => next.run(request).await.map(|body| until_revoked(body, grant)),
        Err(refused) => {
            services.metrics.unauthorized(refused.name());
            refused.answer()
        }
    }
}

/// Aborts a streamed response when its token is revoked. A body of known length is complete already.
fn until_revoked(body: Body, grant: Grant) -> Body {
    if body.size_hint().exact().is_some() {
        return body;
    }
    Body::from_stream(grant.limit(body.into_data_stream(), || axum::Error::new("the token was revoked")))
}

impl Refused {
    /// For metrics.
    fn name(&self) -> &'static str {
        match self {
            Self::Site(cross_site::Refusal::Host(_)) => "host",
            Self::Site(cross_site::Refusal::Origin(_)) => "origin",
            Self::Site(cross_site::Refusal::ContentType) => "content_type",
            Self::Token(refusal, _) => refusal.name(),
        }
    }

    fn answer(&self) -> Response {
        match self {
            Self::Site(refusal @ cross_site::Refusal::ContentType) => {
                api::failure(StatusCode::UNSUPPORTED_MEDIA_TYPE, "INVALID_PARAMETERS", &refusal.to_string())
            }
            Self::Site(refusal) => api::failure(StatusCode::FORBIDDEN, "FORBIDDEN", &refusal.to_string()),
            Self::Token(refusal, scope) => answer_token(*refusal, *scope),
        }
    }
}

fn answer_token(refusal: Refusal, scope: Scope) -> Response {
    let scope = scope.name();
    let (status, name, text) = match refusal {
        Refusal::NoToken => (
            StatusCode::UNAUTHORIZED,
            "UNAUTHORIZED",
            format!(
                "this needs a token with the scope {scope}: send Authorization: Bearer TOKEN (metaflow ctl: \
                 METAFLOW_TOKEN, or --token)"
            ),
        ),
        Refusal::UnknownToken => (
            StatusCode::UNAUTHORIZED,
            "UNAUTHORIZED",
            format!("the token is not known here; this needs one with the scope {scope}"),
        ),
        Refusal::Scope => {
            (StatusCode::FORBIDDEN, "FORBIDDEN", format!("the token does not have the scope {scope}"))
        }
    };
    let mut response = api::failure(status, name, &text);
    if status == StatusCode::UNAUTHORIZED {
        response.headers_mut().insert(header::WWW_AUTHENTICATE, HeaderValue::from_static("Bearer"));
    }
    response
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn reading_needs_read_and_what_is_not_known_needs_admin() {
        for (method, path, expected) in [
            (Method::GET, "/health/live", None),
            (Method::GET, "/health/ready", None),
            (Method::GET, "/", None),
            (Method::GET, "/service/nginx", None),
            (Method::GET, "/services/", None),
            (Method::POST, "/services", Some(Scope::Admin)),
            (Method::GET, "/metrics", Some(Scope::Read)),
            (Method::GET, "/v1/query", Some(Scope::Read)),
            (Method::POST, "/v1/query/", Some(Scope::Read)),
            (Method::POST, "/v1/profile/ProfileTracing", Some(Scope::Read)),
            (Method::HEAD, "/v1/status", Some(Scope::Read)),
            (Method::GET, "/healthy", Some(Scope::Read)),
            (Method::GET, "//health/live", Some(Scope::Read)),
            (Method::POST, "/health/live", Some(Scope::Admin)),
            (Method::POST, "/v1/anything", Some(Scope::Admin)),
            (Method::POST, "/v1/agent-groups", Some(Scope::Admin)),
            (Method::GET, "/v1/agent-groups", Some(Scope::Read)),
            (Method::GET, "/v1/observe", Some(Scope::Read)),
            (Method::PUT, "/v1/query", Some(Scope::Admin)),
            (Method::DELETE, "/metrics", Some(Scope::Admin)),
            (Method::OPTIONS, "/v1/query", Some(Scope::Admin)),
        ] {
            assert_eq!(needed(&method, path), expected, "{method} {path}");
        }
    }
}

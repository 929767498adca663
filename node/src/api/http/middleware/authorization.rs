//! Authorization middleware for all HTTP routes.
//!
//! Every node rejects cross-site requests (`cross_site`). Tokens are required if there is a tokens file; a
//! node without one listens on loopback or has `insecure = true`. Anything not known to be read-only requires
//! the broadest scope, so that a new endpoint is never open by mistake. A user who logged in through a
//! trusted proxy (`proxy_login`) needs no token.

use std::sync::Arc;

use axum::{
    body::{Body, HttpBody as _},
    extract::{Request, State},
    http::{HeaderValue, Method, StatusCode, header},
    middleware::Next,
    response::{Html, IntoResponse as _, Response},
};
use metaflow_api::admin::Scope;
use metaflow_api::endpoints as v1;
use metaflow_api::{MEMBER_HEADER, OptStatus};

use super::{
    cross_site::{self, AllowedHosts},
    proxy_login, receivers,
};
use crate::api::http::{Services, api, ui};
use crate::api::receivers::{SenderAddress, credentials};
use crate::auth::tokens::{AuthError, Grant, SharedTokens};
use crate::config::ProxyLogin;

/// The state used to authorize requests.
#[derive(Debug, Clone)]
pub(crate) struct Authorizer {
    /// `None` if no token is required.
    tokens: Option<SharedTokens>,
    allowed_hosts: AllowedHosts,
    proxy: Arc<ProxyLogin>,
}

/// Who sent a request, as the audit log names them. A request extension.
#[derive(Debug, Clone)]
pub(crate) struct Who(pub(crate) String);

/// How a request was authorized.
enum Access {
    /// The route or the node requires no credentials.
    Open,
    Token(Grant),
    /// A user's name, from the proxy.
    User(String),
}

impl Authorizer {
    pub(crate) fn new(tokens: Option<SharedTokens>, allowed_hosts: AllowedHosts, proxy: ProxyLogin) -> Self {
        Self { tokens, allowed_hosts, proxy: Arc::new(proxy) }
    }

    pub(crate) fn tokens(&self) -> Option<&SharedTokens> {
        self.tokens.as_ref()
    }

    fn check(&self, request: &Request) -> Result<Access, Denied> {
        let headers = request.headers();
        self.allowed_hosts.check(headers).map_err(Denied::Site)?;
        cross_site::check_link(headers, request.uri()).map_err(Denied::Site)?;
        // Forwarding reveals the names of the nodes, which neither the public nor a sender may read.
        let is_forwarded = headers.contains_key(MEMBER_HEADER);
        let scope = match required_scope(request.method(), request.uri().path()) {
            None if is_forwarded => Scope::Read,
            None => return Ok(Access::Open),
            Some(scope) if is_forwarded && Scope::Ingest.includes(scope) => Scope::Admin,
            Some(scope) => scope,
        };
        let authorization = headers.get(header::AUTHORIZATION).map(HeaderValue::as_bytes);
        let query = request.uri().query().unwrap_or_default();
        let of_sender = receivers::protocol(request.method(), request.uri().path())
            .and_then(|protocol| credentials::bearer(protocol, headers, query));
        let authorization = of_sender.as_deref().or(authorization);
        let access = match self.tokens.as_ref().map(|tokens| tokens.authorize(authorization, scope)) {
            None => Access::Open,
            Some(Ok(grant)) => Access::Token(grant),
            // A proxy may pass on the identity provider's token.
            Some(Err(refusal @ (AuthError::NoToken | AuthError::UnknownToken))) => {
                self.check_user(request, scope).unwrap_or(Err(Denied::Token(refusal, scope)))?
            }
            Some(Err(refusal)) => return Err(Denied::Token(refusal, scope)),
        };
        if is_change(request.method(), request.uri().path()) {
            cross_site::check_mutation(headers).map_err(Denied::Site)?;
        }
        Ok(access)
    }

    /// `None` unless the proxy names a user. Senders of telemetry always need a token.
    fn check_user(&self, request: &Request, scope: Scope) -> Option<Result<Access, Denied>> {
        let is_sender = receivers::protocol(request.method(), request.uri().path()).is_some();
        let SenderAddress(peer) = request.extensions().get().filter(|_| !is_sender)?;
        let user = proxy_login::user(&self.proxy, *peer, request.headers())?;
        let is_allowed = user.is_admin || scope == Scope::Read;
        Some(if is_allowed { Ok(Access::User(user.name.to_owned())) } else { Err(Denied::NotAdmin) })
    }
}

/// Why a request was denied.
enum Denied {
    Site(cross_site::CrossSiteError),
    Token(AuthError, Scope),
    NotAdmin,
}

/// POST endpoints that are read-only.
const READ_ONLY_POSTS: [&str; 6] = [
    crate::api::http::compat::clickhouse::PATH,
    crate::api::http::QUERY_ALIAS,
    v1::QUERY.path,
    v1::TRACE.path,
    v1::PROFILE.path,
    crate::api::http::mcp::PATH,
];

/// Endpoints that only administrators may read.
const ADMIN_READS: [&str; 2] = [v1::TOKENS.path, v1::AUDIT.path];

/// Whether a request is an administrative change.
pub(crate) fn is_change(method: &Method, path: &str) -> bool {
    !matches!(*method, Method::GET | Method::HEAD) && required_scope(method, path) == Some(Scope::Admin)
}

/// The scope that a request requires. `None` for health checks and the UI, which contains no data.
pub(crate) fn required_scope(method: &Method, path: &str) -> Option<Scope> {
    let is_get = matches!(*method, Method::GET | Method::HEAD);
    if is_get
        && (crate::api::http::ui::is_public(path)
            || path.starts_with("/health/")
            || crate::api::http::READY_ALIASES.contains(&path)
            || path == receivers::INFLUX_PING)
    {
        return None;
    }
    if let Some(protocol) = receivers::protocol(method, path) {
        return Some(credentials::scope(protocol));
    }
    if ADMIN_READS.iter().any(|prefix| path.starts_with(prefix)) {
        return Some(Scope::Admin);
    }
    let mut prefixes = [crate::api::http::compat::prometheus::PREFIX]
        .into_iter()
        .chain(crate::api::http::compat::loki::PREFIXES);
    let is_query = READ_ONLY_POSTS.contains(&path) || prefixes.any(|prefix| path.starts_with(prefix));
    if is_get || (*method == Method::POST && is_query) {
        return Some(Scope::Read);
    }
    Some(Scope::Admin)
}

/// Middleware that passes a request on or denies it.
pub(crate) async fn check(State(services): State<Services>, mut request: Request, next: Next) -> Response {
    let protocol = receivers::protocol(request.method(), request.uri().path());
    let sender = protocol.zip(request.extensions().get::<SenderAddress>().copied());
    let response = match services.guard.check(&request) {
        Ok(Access::Open) => {
            request.extensions_mut().insert(Who("anonymous".to_owned()));
            next.run(request).await
        }
        Ok(Access::User(name)) => {
            request.extensions_mut().insert(Who(format!("user:{name}")));
            next.run(request).await
        }
        Ok(Access::Token(grant)) => {
            request.extensions_mut().insert(Who(format!("token:{}", grant.name)));
            // For handlers that upgrade the connection, and so have no body to abort.
            request.extensions_mut().insert(grant.clone());
            next.run(request).await.map(|body| until_revoked(body, grant))
        }
        Err(refused) => {
            services.metrics.unauthorized(refused.name());
            if let Some((protocol, SenderAddress(sender))) = sender {
                services.metrics.receivers().refused(protocol, refused.name());
                services.metrics.receivers().blame(sender, refused.name());
            }
            refused.to_response()
        }
    };
    // A body that is too large never reaches the decoder, which reports all other offenses.
    if let (Some((_, SenderAddress(sender))), StatusCode::PAYLOAD_TOO_LARGE) = (sender, response.status()) {
        services.metrics.receivers().blame(sender, "too_large");
    }
    response
}

/// Aborts a streamed response when its token is revoked. A body of known length is complete already.
fn until_revoked(body: Body, grant: Grant) -> Body {
    if body.size_hint().exact().is_some() {
        return body;
    }
    Body::from_stream(grant.limit(body.into_data_stream(), || axum::Error::new("the token was revoked")))
}

impl Denied {
    /// The reason as a metric label.
    fn name(&self) -> &'static str {
        match self {
            Self::Site(cross_site::CrossSiteError::Host(_)) => "host",
            Self::Site(cross_site::CrossSiteError::Origin(_) | cross_site::CrossSiteError::Link) => "origin",
            Self::Site(cross_site::CrossSiteError::ContentType) => "content_type",
            Self::Token(refusal, _) => refusal.name(),
            Self::NotAdmin => AuthError::Scope.name(),
        }
    }

    fn to_response(&self) -> Response {
        match self {
            Self::Site(refusal @ cross_site::CrossSiteError::ContentType) => api::failure(
                StatusCode::UNSUPPORTED_MEDIA_TYPE,
                OptStatus::InvalidParameters,
                &refusal.to_string(),
            ),
            Self::Site(cross_site::CrossSiteError::Link) => {
                // The policy forbids frames, in which another site could trick the user into the click.
                let headers =
                    [(header::CONTENT_SECURITY_POLICY, ui::CSP), (header::CACHE_CONTROL, "no-store")];
                (StatusCode::FORBIDDEN, headers, Html(cross_site::CONFIRMATION_PAGE)).into_response()
            }
            Self::Site(refusal) => {
                api::failure(StatusCode::FORBIDDEN, OptStatus::Forbidden, &refusal.to_string())
            }
            Self::Token(refusal, scope) => token_error_response(*refusal, *scope),
            Self::NotAdmin => {
                let text = "this requires a user in proxy_login.admin_users or proxy_login.admin_groups";
                api::failure(StatusCode::FORBIDDEN, OptStatus::Forbidden, text)
            }
        }
    }
}

fn token_error_response(refusal: AuthError, scope: Scope) -> Response {
    let scope = scope.name();
    let (status, name, text) = match refusal {
        AuthError::NoToken => (
            StatusCode::UNAUTHORIZED,
            OptStatus::Unauthorized,
            format!(
                "a token with the scope {scope} is required: send Authorization: Bearer TOKEN (metaflow ctl: \
                 METAFLOW_TOKEN or --token)"
            ),
        ),
        AuthError::UnknownToken => (
            StatusCode::UNAUTHORIZED,
            OptStatus::Unauthorized,
            format!("the token is unknown; one with the scope {scope} is required"),
        ),
        AuthError::Expired => {
            (StatusCode::UNAUTHORIZED, OptStatus::Unauthorized, "the token has expired".to_owned())
        }
        // Senders drop their data on status 401, but retry on this one.
        AuthError::Starting => {
            (StatusCode::SERVICE_UNAVAILABLE, OptStatus::ServerError, "the node is starting".to_owned())
        }
        AuthError::Scope => (
            StatusCode::FORBIDDEN,
            OptStatus::Forbidden,
            format!("the token does not have the scope {scope}"),
        ),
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
    fn reads_need_read_scope_and_everything_else_admin() {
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
            (Method::POST, "/prometheus/api/v1/query_range", Some(Scope::Read)),
            (Method::DELETE, "/prometheus/api/v1/series", Some(Scope::Admin)),
            (Method::POST, "/loki/api/v1/query_range", Some(Scope::Read)),
            (Method::POST, "/loki/api/v1/push", Some(Scope::IngestLoki)),
            (Method::HEAD, "/v1/status", Some(Scope::Read)),
            (Method::GET, "/healthy", Some(Scope::Read)),
            (Method::GET, "//health/live", Some(Scope::Read)),
            (Method::POST, "/health/live", Some(Scope::Admin)),
            (Method::POST, "/v1/anything", Some(Scope::Admin)),
            (Method::POST, "/v1/agent-groups", Some(Scope::Admin)),
            (Method::GET, "/v1/agent-groups", Some(Scope::Read)),
            (Method::POST, "/v1/alerts", Some(Scope::Admin)),
            (Method::POST, "/mcp", Some(Scope::Read)),
            (Method::GET, "/v1/tokens", Some(Scope::Admin)),
            (Method::HEAD, "/v1/audit", Some(Scope::Admin)),
            (Method::POST, "/v1/backup", Some(Scope::Admin)),
            (Method::GET, "/v1/observe", Some(Scope::Read)),
            (Method::POST, "/v1/logs", Some(Scope::IngestOtlp)),
            (Method::GET, "/v1/logs", Some(Scope::Read)),
            (Method::POST, "/api/7/envelope/", Some(Scope::IngestSentry)),
            (Method::PUT, "/v1/query", Some(Scope::Admin)),
            (Method::DELETE, "/metrics", Some(Scope::Admin)),
            (Method::OPTIONS, "/v1/query", Some(Scope::Admin)),
        ] {
            assert_eq!(required_scope(&method, path), expected, "{method} {path}");
        }
    }
}

//! Authorization middleware for all HTTP routes.
//!
//! Every node rejects cross-site requests (`cross_site`). Tokens are required if there is a tokens file; a
//! node without one listens on loopback or has `insecure = true`. Anything not known to be read-only requires
//! the broadest scope, so that a new endpoint is never open by mistake. People have a session cookie
//! instead of a token, or are named by a trusted proxy (`proxy_login`).

use std::sync::Arc;

use axum::{
    body::{Body, HttpBody as _},
    extract::{Request, State},
    http::{HeaderMap, HeaderValue, Method, StatusCode, header},
    middleware::Next,
    response::{Html, IntoResponse as _, Response},
};
use cookie::Cookie;
use metaflow_api::admin::Scope;
use metaflow_api::endpoints as v1;
use metaflow_api::session::Role;
use metaflow_api::{MEMBER_HEADER, OptStatus};
use metaflow_join::authority;
use metaflow_join::protocol::{CA_PATH, RENEW_PATH, join_path};
use metaflow_quota::Principal;
use serde::de::DeserializeOwned;

use super::{
    cross_site::{self, AllowedHosts},
    proxy_login, receivers,
};
use crate::api::http::{Services, api, caller, ui};
use crate::api::receivers::{SenderAddress, credentials};
use crate::auth::cluster_secret::{Purpose, Secret};
use crate::auth::oidc;
use crate::auth::sessions::{self, Session, Subject, User};
use crate::auth::tokens::{AuthError, Grant, SharedTokens};
use crate::config::{ProxyLogin, Roles};

pub(crate) const SESSION_COOKIE: &str = "metaflow_session";

/// The state used to authorize requests.
#[derive(Clone)]
pub(crate) struct Authorizer {
    /// `None` if no token is required.
    pub(crate) tokens: Option<SharedTokens>,
    pub(crate) allowed_hosts: AllowedHosts,
    pub(crate) proxy: Arc<ProxyLogin>,
    pub(crate) oidc: Option<Arc<oidc::Provider>>,
    pub(crate) roles: Arc<Roles>,
    /// Signs cookies and links.
    pub(crate) secret: Secret,
}

/// Who sent a request. A request extension, which a forwarded request lacks.
#[derive(Clone, Default)]
pub(crate) struct Identity {
    /// `None` if the route or the node requires no credentials.
    pub(crate) principal: Option<Principal>,
    pub(crate) role: Option<Role>,
    /// What can be revoked while a stream is open.
    pub(crate) grant: Option<Grant>,
}

impl Identity {
    /// The name in the audit log.
    pub(crate) fn who(&self) -> String {
        self.principal.as_ref().map_or("anonymous", Principal::as_str).to_owned()
    }

    fn of_token(grant: Grant) -> Self {
        Self { principal: Some(grant.principal.clone()), role: grant.token_role(), grant: Some(grant) }
    }
}

impl Authorizer {
    pub(crate) fn tokens(&self) -> Option<&SharedTokens> {
        self.tokens.as_ref()
    }

    fn check(&self, request: &Request) -> Result<Identity, Denied> {
        let headers = request.headers();
        self.allowed_hosts.check(headers).map_err(Denied::Site)?;
        self.allowed_hosts.check_link(headers, request.uri()).map_err(Denied::Site)?;
        // Forwarding reveals the names of the nodes, which neither the public nor a sender may read. And the
        // other node does not learn the role, which the handlers for editors check.
        let is_forwarded = headers.contains_key(MEMBER_HEADER);
        let scope = match required_scope(request.method(), request.uri().path()) {
            None if is_forwarded => Scope::Read,
            None => return Ok(Identity::default()),
            Some(scope) if is_forwarded && scope != Scope::Read => Scope::Admin,
            Some(scope) => scope,
        };
        let identity = self.identify(request, scope)?;
        if is_change(request.method(), request.uri().path()) {
            cross_site::check_mutation(headers).map_err(Denied::Site)?;
        }
        Ok(identity)
    }

    /// Finds a request's credentials, and checks them for a scope.
    pub(crate) fn identify(&self, request: &Request, scope: Scope) -> Result<Identity, Denied> {
        let Some(tokens) = &self.tokens else {
            return Ok(Identity { role: Some(Role::Admin), ..Identity::default() });
        };
        let headers = request.headers();
        let authorization = headers.get(header::AUTHORIZATION).map(HeaderValue::as_bytes);
        let query = request.uri().query().unwrap_or_default();
        let protocol = receivers::protocol(request.method(), request.uri().path());
        let of_sender = protocol.and_then(|protocol| credentials::bearer(protocol, headers, query));
        let authorization = of_sender.as_deref().or(authorization);
        let refusal = match tokens.authorize(authorization, scope) {
            Ok(grant) => return Ok(Identity::of_token(grant)),
            Err(refusal) => refusal,
        };
        // A proxy may pass on the identity provider's token. Senders of telemetry always need one of ours.
        let is_person = matches!(refusal, AuthError::NoToken | AuthError::UnknownToken) && protocol.is_none();
        let person = is_person.then(|| self.identify_person(request, tokens, scope)).flatten();
        person.unwrap_or(Err(Denied::Token(refusal, scope)))
    }

    /// `None` unless the proxy or a cookie names somebody.
    fn identify_person(
        &self,
        request: &Request,
        tokens: &SharedTokens,
        scope: Scope,
    ) -> Option<Result<Identity, Denied>> {
        let SenderAddress(peer) = request.extensions().get()?;
        if let Some(user) = proxy_login::user(&self.proxy, *peer, request.headers()) {
            return Some(self.check_role(&user, None, scope));
        }
        let session: Session = self.signed_cookie(request.headers(), SESSION_COOKIE, Purpose::Session)?;
        Some(match (tokens.resume(session.clone(), scope), session.subject) {
            (Ok(grant), Subject::User(user)) => self.check_role(&user, Some(grant), scope),
            (Ok(grant), Subject::Token { .. }) => Ok(Identity::of_token(grant)),
            (Err(refusal), _) => Err(Denied::Token(refusal, scope)),
        })
    }

    fn check_role(
        &self,
        User { name, groups }: &User,
        grant: Option<Grant>,
        scope: Scope,
    ) -> Result<Identity, Denied> {
        match self.roles.of(name, groups) {
            Some(role) if role.scope().includes(scope) => {
                Ok(Identity { principal: Some(Principal::user(name)), role: Some(role), grant })
            }
            // Another login may bring other groups.
            None if grant.is_some() => Err(Denied::Token(AuthError::SessionEnded, scope)),
            _ => Err(Denied::Role(scope)),
        }
    }

    pub(crate) fn signed_cookie<T: DeserializeOwned>(
        &self,
        headers: &HeaderMap,
        name: &str,
        purpose: Purpose,
    ) -> Option<T> {
        // The cookies of other applications on this host may have any bytes.
        let lines =
            headers.get_all(header::COOKIE).iter().map(|line| String::from_utf8_lossy(line.as_bytes()));
        let mut cookies =
            lines.flat_map(Cookie::split_parse).flatten().filter(|cookie| cookie.name() == name);
        cookies.find_map(|cookie| sessions::verify(&self.secret, purpose, cookie.value()))
    }
}

/// Why a request was denied.
pub(crate) enum Denied {
    Site(cross_site::CrossSiteError),
    Token(AuthError, Scope),
    /// A user has no role with this scope.
    Role(Scope),
}

/// POST endpoints that are read-only.
const READ_ONLY_POSTS: [&str; 7] = [
    crate::api::http::compat::clickhouse::PATH,
    crate::api::http::QUERY_ALIAS,
    v1::QUERY.path,
    v1::TAIL.path,
    v1::TRACE.path,
    v1::PROFILE.path,
    crate::api::http::mcp::PATH,
];

/// Endpoints that only administrators may read. The last two run statements outside the limits on queries.
const ADMIN_READS: [&str; 6] = [
    "/v1/backup",
    v1::TOKENS.path,
    v1::AUDIT.path,
    v1::RUNNING_QUERIES.path,
    v1::DICTIONARY_VERIFY.path,
    v1::BATCH_TRACE.path,
];

/// Paths that need another scope than the general rules give them.
const EXCEPTIONS: [(Method, &str, Option<Scope>); 18] = [
    (Method::GET, oidc::START_PATH, None),
    (Method::GET, oidc::CALLBACK_PATH, None),
    (Method::GET, v1::SESSION.path, None),
    (Method::POST, v1::LOGIN.path, None),
    (Method::POST, v1::LOGIN_LINK.path, Some(Scope::Read)),
    (Method::POST, v1::LOGOUT.path, Some(Scope::Read)),
    (Method::POST, v1::CHANGE_ALERTS.path, Some(Scope::Edit)),
    (Method::POST, v1::CHANGE_DASHBOARD.path, Some(Scope::Edit)),
    (Method::POST, v1::CHANGE_VIEW.path, Some(Scope::Edit)),
    (Method::POST, v1::ACCEPT_INCIDENT.path, Some(Scope::Edit)),
    (Method::POST, v1::CHANGE_OBJECTIVES.path, Some(Scope::Edit)),
    (Method::POST, v1::PREVIEW_OBJECTIVE.path, Some(Scope::Read)),
    (Method::POST, v1::PREVIEW_RULE.path, Some(Scope::Read)),
    (Method::POST, CA_PATH, None),
    (Method::POST, RENEW_PATH, None),
    (Method::POST, join_path(authority::Role::Agent), Some(Scope::JoinAgent)),
    (Method::POST, join_path(authority::Role::Node), Some(Scope::JoinNode)),
    (Method::POST, join_path(authority::Role::Store), Some(Scope::JoinStore)),
];

/// Whether a request is an administrative change.
pub(crate) fn is_change(method: &Method, path: &str) -> bool {
    !matches!(*method, Method::GET | Method::HEAD)
        && matches!(required_scope(method, path), Some(Scope::Edit | Scope::Admin))
}

/// The scope that a request requires. `None` for health checks, the login, and the UI, which has no data.
pub(crate) fn required_scope(method: &Method, path: &str) -> Option<Scope> {
    if let Some((.., scope)) = EXCEPTIONS.into_iter().find(|it| (&it.0, it.1) == (method, path)) {
        return scope;
    }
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
    let mut prefixes = [crate::api::http::compat::prometheus::PREFIX, metaflow_api::explore::PREFIX]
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
    let address = request
        .extensions()
        .get()
        .map_or_else(Principal::system, |&SenderAddress(it)| Principal::address(it));
    let identity = match services.guard.check(&request) {
        Ok(identity) => identity,
        Err(refused) => {
            services.metrics.unauthorized(refused.name());
            if let Some(protocol) = protocol {
                services.metrics.receivers().refused(protocol, refused.name());
                services.metrics.receivers().offenses.record(&address, refused.name());
            }
            return refused.to_response();
        }
    };
    request.extensions_mut().insert(identity.clone());
    let principal = identity.principal.unwrap_or(address);
    let response = caller::scope(principal.clone(), caller::describe(&request), next.run(request)).await;
    // A body that is too large never reaches the decoder, which reports all other offenses.
    if protocol.is_some() && response.status() == StatusCode::PAYLOAD_TOO_LARGE {
        services.metrics.receivers().offenses.record(&principal, "too_large");
    }
    match identity.grant {
        Some(grant) => response.map(|body| until_revoked(body, grant)),
        None => response,
    }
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
            Self::Role(_) => AuthError::Scope.name(),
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
            Self::Role(scope) => {
                let role = Role::ALL.iter().find(|role| role.scope() == *scope).unwrap_or(&Role::Admin);
                let text = format!("this requires the role {role}: see [roles] in the node's configuration");
                api::failure(StatusCode::FORBIDDEN, OptStatus::Forbidden, &text)
            }
        }
    }
}

pub(crate) fn token_error_response(refusal: AuthError, scope: Scope) -> Response {
    let scope = match scope {
        Scope::Read => "read, edit or admin",
        Scope::Edit => "edit or admin",
        other => other.name(),
    };
    let (status, name, text) = match refusal {
        AuthError::NoToken => (
            StatusCode::UNAUTHORIZED,
            OptStatus::Unauthorized,
            format!(
                "a token with the scope {scope} is required: send Authorization: Bearer TOKEN (metaflow ctl: \
                 METAFLOW_TOKEN or --token, or sudo where the package is installed)"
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
        AuthError::SessionEnded => {
            (StatusCode::UNAUTHORIZED, OptStatus::Unauthorized, "the session or link has expired".to_owned())
        }
        // Senders drop their data on status 401, but retry on this one.
        AuthError::Starting => {
            (StatusCode::SERVICE_UNAVAILABLE, OptStatus::ServerError, "the node is starting".to_owned())
        }
        AuthError::Locked => (
            StatusCode::SERVICE_UNAVAILABLE,
            OptStatus::ServerError,
            "the node's tokens file is missing or invalid".to_owned(),
        ),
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
            (Method::POST, "/v1/tail", Some(Scope::Read)),
            (Method::POST, "/v1/explore/rows", Some(Scope::Read)),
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
            (Method::POST, "/v1/alerts", Some(Scope::Edit)),
            (Method::POST, "/v1/dashboards", Some(Scope::Edit)),
            (Method::GET, "/v1/dashboards/shop", Some(Scope::Read)),
            (Method::POST, "/v1/views", Some(Scope::Edit)),
            (Method::POST, "/v1/incidents", Some(Scope::Edit)),
            (Method::POST, "/v1/objectives", Some(Scope::Edit)),
            (Method::POST, "/v1/objectives/preview", Some(Scope::Read)),
            (Method::GET, "/v1/queries", Some(Scope::Admin)),
            (Method::GET, "/v1/dictionary/verify", Some(Scope::Admin)),
            (Method::GET, "/v1/ingest/trace", Some(Scope::Admin)),
            (Method::POST, "/v1/session/revoke", Some(Scope::Admin)),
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

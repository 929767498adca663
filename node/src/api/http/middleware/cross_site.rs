//! Protects against cross-site requests made through a user's browser.
//!
//! Any web page can send requests to any address that the browser can reach, including 127.0.0.1, where a
//! node requires no token. Four rules prevent abuse on all routes:
//!
//! * `Host` must name this node. Otherwise a page could point its own domain at 127.0.0.1 and read the
//!   responses as same-origin (DNS rebinding).
//! * If the browser reports the request's origin (`Origin`, `Sec-Fetch-Site`), it must be this node.
//! * Another site may link to the UI's pages. Any other link takes a click, because it may carry a query.
//! * Mutating requests must have a JSON content type. Browsers only send those cross-site after a CORS
//!   preflight, which the node never approves.

use axum::http::{
    HeaderMap, HeaderValue, Uri,
    header::{AUTHORIZATION, CONTENT_TYPE, HOST, ORIGIN, REFERER, USER_AGENT},
    uri::Authority,
};
use metaflow_tls::Server;

use crate::api::http::ui;
use crate::auth::oidc;

/// The response to [`CrossSiteError::Link`]. Its own link requests the same URL, but from this origin.
pub(super) const CONFIRMATION_PAGE: &str = "<!doctype html><meta name=color-scheme content='light dark'>\
    <title>MetaFlow</title><p>This link comes from another site, and may run a query.\
    <p><a href=''>Open it</a>";

/// The host names that a node accepts.
#[derive(Debug, Clone, Default)]
pub(crate) struct AllowedHosts {
    /// Names configured for a reverse proxy or DNS.
    configured: Vec<String>,
    node: String,
    /// The names in the node's certificate are accepted too.
    tls: Option<Server>,
}

/// Why a request was rejected.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub(crate) enum CrossSiteError {
    #[error(
        "host name {0:?} is not allowed: add it to http.allowed_hosts in the node's configuration, or use \
         the node's IP address"
    )]
    Host(String),
    #[error(
        "cross-site request from {0} rejected; if that is a reverse proxy in front of this node, add its \
         name to http.allowed_hosts in the node's configuration, and have it pass on the Host header; \
         for a Sentry SDK in a browser, add it to receivers.allowed_origins"
    )]
    Origin(String),
    #[error(
        "mutating requests require the header Content-Type: application/json, even without a body (curl -H \
         'Content-Type: application/json')"
    )]
    ContentType,
    #[error("a link from another site must be confirmed")]
    Link,
}

impl AllowedHosts {
    /// `node` is the node's name in the cluster.
    pub(crate) fn new(configured: Vec<String>, node: String, tls: Option<Server>) -> Self {
        Self { configured, node, tls }
    }

    /// Checks the headers of any request.
    pub(crate) fn check(&self, headers: &HeaderMap) -> Result<(), CrossSiteError> {
        // Browsers always send `Host`, but an HTTP/1.0 health probe may not.
        let mut hosts = headers.get_all(HOST).iter();
        let host = hosts.next().map(text);
        if let Some(host) = host
            && (hosts.next().is_some() || !host_of(host).is_some_and(|name| self.is_own(&name)))
        {
            return Err(CrossSiteError::Host(host.to_owned()));
        }
        let Some(origin) = headers.get(ORIGIN).map(text) else { return check_fetch(headers) };
        if self.is_own_site(origin, host) { Ok(()) } else { Err(CrossSiteError::Origin(origin.to_owned())) }
    }

    /// Checks a navigation, which any page can start without the user.
    pub(super) fn check_link(&self, headers: &HeaderMap, uri: &Uri) -> Result<(), CrossSiteError> {
        let get = |name| headers.get(name).map(text);
        let is_foreign = match headers.get("sec-fetch-site").map(text) {
            Some(site) => matches!(site, "cross-site" | "same-site"),
            // Browsers send that header only over HTTPS and to loopback. A page can withhold the referrer,
            // but neither forge it nor add a token.
            None => {
                get(USER_AGENT).is_some_and(|agent| agent.starts_with("Mozilla/"))
                    && !get(AUTHORIZATION).is_some_and(|value| value.starts_with("Bearer mf_"))
                    && !get(REFERER).is_some_and(|url| self.is_own_site(url, get(HOST)))
            }
        };
        // A request with an origin has been checked against the allowed ones.
        let is_link = is_foreign && !headers.contains_key(ORIGIN);
        // A login only redirects, and the browser then reports the page that it leads to as a link too.
        let is_harmless = [oidc::START_PATH, oidc::CALLBACK_PATH].contains(&uri.path())
            || uri.path().starts_with("/health/")
            || ui::is_safe_to_open(uri);
        if is_link && !is_harmless { Err(CrossSiteError::Link) } else { Ok(()) }
    }

    fn is_own_site(&self, url: &str, host: Option<&str>) -> bool {
        site_of(url).is_some_and(|(scheme, site)| {
            let requested = host.and_then(|host| host.parse().ok());
            // Another port of a configured name may be another application.
            requested.is_some_and(|host| is_same(scheme, &site, &host))
                || site.port().is_none()
                    && host_of(site.as_str()).is_some_and(|name| is_among(&self.configured, &name))
        })
    }

    /// IP addresses and `localhost` are always safe, because another site cannot use them as its name.
    fn is_own(&self, name: &str) -> bool {
        name.trim_matches(['[', ']']).parse::<std::net::IpAddr>().is_ok()
            || name == "localhost"
            || name.eq_ignore_ascii_case(&self.node)
            || is_among(&self.configured, name)
            || self.tls.as_ref().is_some_and(|tls| tls.is_valid_for(name))
    }
}

/// Checks the headers of a mutating request.
pub(crate) fn check_mutation(headers: &HeaderMap) -> Result<(), CrossSiteError> {
    let content_type = headers.get(CONTENT_TYPE).map(text).unwrap_or_default();
    let kind = content_type.split(';').next().unwrap_or_default().trim();
    if kind.eq_ignore_ascii_case("application/json") { Ok(()) } else { Err(CrossSiteError::ContentType) }
}

/// Image and script requests have no `Origin`. Navigation is left to [`AllowedHosts::check_link`].
fn check_fetch(headers: &HeaderMap) -> Result<(), CrossSiteError> {
    let get = |name: &str| headers.get(name).map(text).unwrap_or_default();
    let site = get("sec-fetch-site");
    if matches!(site, "cross-site" | "same-site") && get("sec-fetch-mode") != "navigate" {
        return Err(CrossSiteError::Origin(site.to_owned()));
    }
    Ok(())
}

fn text(value: &HeaderValue) -> &str {
    value.to_str().unwrap_or("?")
}

/// The normalized host name without the port.
fn host_of(host: &str) -> Option<String> {
    let host: Authority = host.parse().ok()?;
    Some(host.host().trim_end_matches('.').to_ascii_lowercase())
}

/// Splits an origin or URL into its scheme and authority.
fn site_of(origin: &str) -> Option<(&str, Authority)> {
    let (scheme, site) = origin.split_once("://")?;
    Some((scheme, site.split('/').next()?.parse().ok()?))
}

fn is_same(scheme: &str, site: &Authority, host: &Authority) -> bool {
    let usual = if scheme == "https" { 443 } else { 80 };
    let port = |authority: &Authority| authority.port_u16().unwrap_or(usual);
    site.host().eq_ignore_ascii_case(host.host()) && port(site) == port(host)
}

fn is_among(names: &[String], name: &str) -> bool {
    names.iter().any(|known| known.eq_ignore_ascii_case(name))
}

#[cfg(test)]
mod tests {
    use super::*;

    fn headers(lines: &[(&'static str, &'static str)]) -> HeaderMap {
        let mut head = HeaderMap::new();
        for (name, value) in lines {
            head.append(*name, HeaderValue::from_static(value));
        }
        head
    }

    #[test]
    fn ip_addresses_and_own_names_are_accepted() {
        let names = AllowedHosts::new(vec!["Metaflow.example".into()], "n1".into(), None);
        let check = |host, is_own| {
            assert_eq!(names.check(&headers(&[("host", host)])).is_ok(), is_own, "{host}");
        };
        for own in [
            "127.0.0.1:20416",
            "10.0.0.1",
            "[::1]:20416",
            "localhost:20416",
            "LOCALHOST.",
            "n1:20416",
            "metaflow.example",
            "metaflow.EXAMPLE:443",
        ] {
            check(own, true);
        }
        for other in [
            "evil.example:20416",
            "localhost.evil.example",
            "127.0.0.1.evil.example",
            "metaflow.example.evil",
            "evil.example@127.0.0.1:1:2",
            "",
        ] {
            check(other, false);
        }
        assert_eq!(names.check(&headers(&[])), Ok(()));
        let two = names.check(&headers(&[("host", "127.0.0.1"), ("host", "evil.example")]));
        assert!(matches!(two, Err(CrossSiteError::Host(_))));
        let refused = names.check(&headers(&[("host", "evil.example")])).unwrap_err().to_string();
        assert!(refused.contains("evil.example") && refused.contains("http.allowed_hosts"), "{refused}");
    }

    #[test]
    fn cross_site_requests_are_rejected() {
        let names = AllowedHosts::new(vec!["metaflow.example".into()], "n1".into(), None);
        let check = |lines: &[(&'static str, &'static str)], is_allowed| {
            let lines = [&[("host", "127.0.0.1:20416")], lines].concat();
            assert_eq!(names.check(&headers(&lines)).is_ok(), is_allowed, "{lines:?}");
        };
        check(&[("origin", "http://127.0.0.1:20416")], true);
        // A reverse proxy that addresses the node by IP.
        check(&[("origin", "https://metaflow.example")], true);
        for other in [
            "http://evil.example",
            "http://127.0.0.1:3000",
            "http://127.0.0.1",
            "http://localhost:20416",
            "https://metaflow.example:8888",
            "null",
            "",
        ] {
            check(&[("origin", other)], false);
        }
        check(&[("sec-fetch-site", "cross-site"), ("sec-fetch-mode", "no-cors")], false);
        check(&[("sec-fetch-site", "same-site"), ("sec-fetch-mode", "no-cors")], false);
        check(&[("sec-fetch-site", "cross-site"), ("sec-fetch-mode", "navigate")], true);
        check(&[("sec-fetch-site", "same-origin"), ("sec-fetch-mode", "cors")], true);
        check(&[("sec-fetch-site", "none")], true);
        let proxied = [("host", "metaflow.example"), ("origin", "https://metaflow.example")];
        assert_eq!(names.check(&headers(&proxied)), Ok(()));
    }

    #[test]
    fn over_plain_http_only_the_referrer_shows_that_a_link_is_the_nodes_own() {
        for (line, is_allowed) in [
            (("referer", "http://n1:20416/map"), true),
            (("authorization", "Bearer mf_1"), true),
            (("authorization", "Basic dTpw"), false),
            (("referer", "http://n1:3000/"), false),
            (("accept", "text/html"), false),
        ] {
            let headers = headers(&[("host", "n1:20416"), ("user-agent", "Mozilla/5.0"), line]);
            let check = |url| AllowedHosts::default().check_link(&headers, &Uri::from_static(url)).is_ok();
            assert_eq!(
                ["/console?sql=1", "/v1/query/?sql=1", "/map"].map(check),
                [is_allowed, is_allowed, true]
            );
        }
    }

    #[test]
    fn mutations_require_json_content_type() {
        for (content_type, is_json) in [
            ("application/json", true),
            ("Application/JSON; charset=utf-8", true),
            ("text/plain", false),
            ("text/plain; application/json", false),
            ("application/jsonp", false),
            ("application/x-www-form-urlencoded", false),
        ] {
            let checked = check_mutation(&headers(&[("content-type", content_type)]));
            assert_eq!(checked.is_ok(), is_json, "{content_type}");
        }
        assert_eq!(check_mutation(&headers(&[])), Err(CrossSiteError::ContentType));
    }
}

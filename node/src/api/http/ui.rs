//! Serves the UI, which `build.rs` embeds in the binary from the sources in `ui/`.
//!
//! Every UI route returns the same document, and its script does the routing. No token is required, because
//! the UI contains no data. It may only load resources from this node.
//!
//! A reverse proxy that serves the node under a sub-path removes that from each request, and names it in
//! `X-Forwarded-Prefix`. Only the document changes: the script derives all other URLs from it.

use std::{
    hash::{DefaultHasher, Hash, Hasher},
    io::Read,
    sync::LazyLock,
};

use axum::{
    Router,
    extract::Request,
    http::{HeaderMap, StatusCode, Uri, header},
    response::{Html, IntoResponse, Response},
    routing::get,
};
use flate2::read::GzDecoder;

use super::{Services, index};

/// Each file's path and gzipped content. Brotli is slightly smaller, but browsers only accept it over HTTPS.
static FILES: &[(&str, &[u8])] = include!(concat!(env!("OUT_DIR"), "/ui_files.rs"));

/// The first path segments of the UI's routes, as in `ui/src/shared/page/pages.ts`.
const PAGES: &[&str] = &[
    "overview",
    "incidents",
    "slos",
    "services",
    "map",
    "service",
    "requests",
    "trace",
    "errors",
    "logs",
    "explore",
    "profiles",
    "hosts",
    "alerts",
    "console",
    "cluster",
    "spans",
    "traceql",
    "logql",
    "add-data",
    "dashboards",
    "panel",
    "rule",
    "databases",
    "queues",
    "dns",
    "network",
    "kubernetes",
    "jvm",
];

/// The pages that run the query in their URL.
const QUERY_PAGES: &[&str] = &["console", "explore", "traceql", "logql", "panel", "rule"];

const DOCUMENT: &str = "/index.html";
const ENDPOINTS: &str = "/v1/";
const PREFIX_HEADER: &str = "x-forwarded-prefix";

pub(super) const CSP: &str =
    "default-src 'self'; base-uri 'none'; form-action 'self'; frame-ancestors 'none'; object-src 'none'";

/// The document's ETag, so that browsers only reload it when it changes.
static DOCUMENT_ETAG: LazyLock<String> = LazyLock::new(|| {
    let mut hasher = DefaultHasher::new();
    find(DOCUMENT).hash(&mut hasher);
    format!("\"{:016x}\"", hasher.finish())
});

pub(super) fn routes() -> Router<Services> {
    let router = Router::new().route("/", get(document)).route(ENDPOINTS, get(list));
    if !is_embedded() {
        return router;
    }
    let router = PAGES.iter().fold(router, |router, page| {
        router
            .route(&format!("/{page}"), get(document))
            .route(&format!("/{page}/{{*subject}}"), get(document))
    });
    let files = FILES.iter().filter(|(address, _)| *address != DOCUMENT);
    files.fold(router, |router, (address, _)| router.route(address, get(file)))
}

pub(super) fn is_embedded() -> bool {
    find(DOCUMENT).is_some()
}

/// Whether a path belongs to the UI, which needs no authorization.
pub(super) fn is_public(path: &str) -> bool {
    path == "/" || path == ENDPOINTS || PAGES.contains(&first_segment(path)) || find(path).is_some()
}

/// Whether a URL opens the UI without running a query of its author's choice.
pub(super) fn is_safe_to_open(uri: &Uri) -> bool {
    is_public(uri.path()) && (uri.query().is_none() || !QUERY_PAGES.contains(&first_segment(uri.path())))
}

fn first_segment(path: &str) -> &str {
    path.trim_start_matches('/').split('/').next().unwrap_or_default()
}

fn find(address: &str) -> Option<&'static [u8]> {
    FILES.iter().find(|(known, _)| *known == address).map(|(_, content)| *content)
}

async fn list() -> Html<String> {
    Html(index::list())
}

async fn document(headers: HeaderMap) -> Response {
    let Some(content) = find(DOCUMENT) else { return list().await.into_response() };
    if let Some(prefix) = headers.get(PREFIX_HEADER) {
        return prefixed_document(content, prefix.to_str().unwrap_or("?"));
    }
    let response_headers = [
        (header::ETAG, DOCUMENT_ETAG.as_str()),
        (header::CACHE_CONTROL, "no-cache"),
        (header::CONTENT_SECURITY_POLICY, CSP),
        (header::REFERRER_POLICY, "same-origin"),
    ];
    if headers.get(header::IF_NONE_MATCH).is_some_and(|tag| tag.as_bytes() == DOCUMENT_ETAG.as_bytes()) {
        return (StatusCode::NOT_MODIFIED, response_headers).into_response();
    }
    (response_headers, encoded_response(DOCUMENT, content, &headers)).into_response()
}

/// The document with its URLs under `prefix`. It is not cached, because the prefix comes from the request.
fn prefixed_document(content: &[u8], prefix: &str) -> Response {
    let prefix = prefix.trim_end_matches('/');
    if !is_plain_path(prefix) {
        return (StatusCode::BAD_REQUEST, "X-Forwarded-Prefix must be a path such as /metaflow\n")
            .into_response();
    }
    let response_headers = [
        (header::CACHE_CONTROL, "no-store"),
        (header::CONTENT_SECURITY_POLICY, CSP),
        (header::REFERRER_POLICY, "same-origin"),
    ];
    match std::io::read_to_string(GzDecoder::new(content)) {
        Ok(html) => (response_headers, Html(html.replace("=\"/", &format!("=\"{prefix}/")))).into_response(),
        Err(error) => {
            tracing::error!(%error, "failed to decompress the embedded document");
            StatusCode::INTERNAL_SERVER_ERROR.into_response()
        }
    }
}

/// Whether a path needs no escaping in HTML or in a URL, and cannot name another host.
fn is_plain_path(path: &str) -> bool {
    let is_plain = |segment: &str| {
        segment.starts_with(|first| first != '.')
            && segment.bytes().all(|byte| byte.is_ascii_alphanumeric() || b"-._~:".contains(&byte))
    };
    path.is_empty() || path.strip_prefix('/').is_some_and(|rest| rest.split('/').all(is_plain))
}

/// Serves a static file. Asset names contain a content hash, so browsers can cache them indefinitely.
async fn file(request: Request) -> Response {
    let path = request.uri().path();
    let Some(content) = find(path) else { return StatusCode::NOT_FOUND.into_response() };
    let is_named_by_content = path.starts_with("/assets/");
    let cache_control =
        if is_named_by_content { "public, max-age=31536000, immutable" } else { "max-age=3600" };
    ([(header::CACHE_CONTROL, cache_control)], encoded_response(path, content, request.headers()))
        .into_response()
}

/// Serves the content gzipped, or decompressed for the rare client that does not accept gzip.
fn encoded_response(path: &str, content: &'static [u8], headers: &HeaderMap) -> Response {
    let response_headers = [
        (header::CONTENT_TYPE, content_type(path)),
        (header::X_CONTENT_TYPE_OPTIONS, "nosniff"),
        (header::VARY, "accept-encoding"),
    ];
    let accepted = headers.get(header::ACCEPT_ENCODING).and_then(|value| value.to_str().ok());
    if accepted.is_some_and(|accepted| accepted.contains("gzip")) {
        return (response_headers, [(header::CONTENT_ENCODING, "gzip")], content).into_response();
    }
    let mut plain = Vec::new();
    match GzDecoder::new(content).read_to_end(&mut plain) {
        Ok(_) => (response_headers, plain).into_response(),
        Err(error) => {
            tracing::error!(%error, path, "failed to decompress an embedded file");
            StatusCode::INTERNAL_SERVER_ERROR.into_response()
        }
    }
}

fn content_type(path: &str) -> &'static str {
    match path.rsplit('.').next() {
        Some("html") => "text/html; charset=utf-8",
        Some("js") => "text/javascript; charset=utf-8",
        Some("css") => "text/css; charset=utf-8",
        Some("svg") => "image/svg+xml",
        _ => "application/octet-stream",
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_prefix_cannot_add_markup_or_name_another_host() {
        assert!(["", "/metaflow", "/tools/meta-flow.v2"].into_iter().all(is_plain_path));
        for other in ["metaflow", "//evil.example", "/\\evil.example", "/a/../b", "/a\"><script>", "/a?b"] {
            assert!(!is_plain_path(other), "{other}");
        }
    }
}

//! The section `[session]`: redaction, and headers that carry ids of traces and requests.

use anyhow::ensure;
use serde::{Deserialize, Serialize};

use crate::patterns::{PATTERNS_MAX, Patterns};

/// Most names in one list. They are few because each is compared with every header of a request.
const HEADERS_MAX: usize = 8;
/// Longest name of a header that the parsers keep.
const HEADER_BYTES_MAX: usize = 32;

/// Most names in an allowlist. Each query parameter is compared with all of them.
const ALLOWLIST_MAX: usize = 64;

#[rustfmt::skip]
const QUERY_ALLOWLIST: [&str; 14] = [
    "charset", "follow", "format", "lang", "limit", "offset", "order", "page", "page_size", "per_page",
    "sort", "timeout", "wait", "watch",
];
#[rustfmt::skip]
const REMOTE_HEADERS: [&str; 10] = [
    "b3", "content-type", "sw8", "traceparent", "uber-trace-id", "x-amzn-trace-id", "x-correlation-id",
    "x-request-id", "x-tenant", "x-trace-id",
];

/// Headers that rows have columns for. The parsers read them anyway.
const WITH_COLUMNS: [&str; 9] = [
    "b3",
    "host",
    "referer",
    "sw8",
    "traceparent",
    "uber-trace-id",
    "user-agent",
    "x-forwarded-for",
    "x-request-id",
];
/// What the names of headers with secrets contain.
const SECRET_PARTS: [&str; 14] = [
    "api-key",
    "api_key",
    "apikey",
    "authorization",
    "cookie",
    "credential",
    "jwt",
    "passphrase",
    "passw",
    "pwd",
    "secret",
    "session",
    "signature",
    "token",
];

#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default, deny_unknown_fields)]
pub struct Session {
    /// Replace secrets and literals in requests before they are stored anywhere.
    pub redact: bool,
    /// Query parameters whose values are kept. All other values are dropped.
    pub query_allowlist: Vec<String>,
    /// Regular expressions whose matches are masked, in addition to the built-in rules.
    pub redact_patterns: Patterns,
    /// DNS names with these suffixes may not exist; that is no error. Resolvers try all search domains in
    /// turn.
    pub expected_nxdomain_suffixes: Vec<String>,
    /// Headers with trace contexts, the best first. Empty: traceparent, sw8, b3 (also X-B3-TraceId and so on)
    /// and uber-trace-id. The value of any other header is taken as the id of the trace.
    pub trace_headers: Vec<String>,
    /// Headers with ids of requests, which proxies pass on, the best first. Empty: x-request-id.
    pub request_id_headers: Vec<String>,
    /// Headers of HTTP and metadata of gRPC that rows have as attributes. Empty: none. Those that carry
    /// secrets are refused.
    pub attribute_headers: Vec<String>,
    /// Headers that a node may put into the three lists above.
    pub remote_headers: Vec<String>,
}

impl Default for Session {
    fn default() -> Self {
        Self {
            redact: true,
            query_allowlist: QUERY_ALLOWLIST.map(str::to_owned).into(),
            redact_patterns: Patterns::default(),
            expected_nxdomain_suffixes: Vec::new(),
            trace_headers: Vec::new(),
            request_id_headers: Vec::new(),
            attribute_headers: Vec::new(),
            remote_headers: REMOTE_HEADERS.map(str::to_owned).into(),
        }
    }
}

impl Session {
    pub(super) fn check(&self) -> anyhow::Result<()> {
        ensure!(
            self.query_allowlist.len() <= ALLOWLIST_MAX,
            "session.query_allowlist has more than {ALLOWLIST_MAX} names"
        );
        ensure!(
            self.redact_patterns.len() <= PATTERNS_MAX,
            "session.redact_patterns has more than {PATTERNS_MAX} patterns: join some with |"
        );
        let lists = [
            ("session.trace_headers", &self.trace_headers),
            ("session.request_id_headers", &self.request_id_headers),
            ("session.attribute_headers", &self.attribute_headers),
        ];
        for (key, names) in lists {
            ensure!(names.len() <= HEADERS_MAX, "{key} has more than {HEADERS_MAX} names");
            for (at, name) in names.iter().enumerate() {
                ensure!(
                    (1..=HEADER_BYTES_MAX).contains(&name.len()) && name.bytes().all(is_token),
                    "{key}: {name:?} is not the name of a header with 1 to {HEADER_BYTES_MAX} characters, \
                     such as \"x-trace-id\""
                );
                let is_known = |other: &String| other.eq_ignore_ascii_case(name);
                ensure!(!names[..at].iter().any(is_known), "{key} has {name:?} twice");
                ensure!(
                    !is_credential_name(name.as_bytes()),
                    "{key}: {name:?} carries secrets, which are never stored"
                );
            }
        }
        for (at, (key, names)) in lists.iter().enumerate() {
            for (other_key, others) in &lists[..at] {
                let is_there = |name: &&String| others.iter().any(|other| other.eq_ignore_ascii_case(name));
                if let Some(name) = names.iter().find(is_there) {
                    anyhow::bail!("{name:?} is in {other_key} and in {key}: leave it in one");
                }
            }
        }
        for name in &self.attribute_headers {
            let lower = name.to_ascii_lowercase();
            let has_column = WITH_COLUMNS.contains(&lower.as_str()) || lower.starts_with("x-b3-");
            ensure!(
                !has_column,
                "session.attribute_headers: rows have {name:?} anyway, in a column of its own"
            );
        }
        Ok(())
    }

    /// Whether the value of a query parameter is kept.
    pub fn is_allowed_parameter(&self, name: &[u8]) -> bool {
        self.query_allowlist.iter().any(|allowed| allowed.as_bytes().eq_ignore_ascii_case(name))
    }

    /// Whether other headers than the usual ones are configured.
    pub fn has_own_headers(&self) -> bool {
        !self.trace_headers.is_empty()
            || !self.request_id_headers.is_empty()
            || !self.attribute_headers.is_empty()
    }

    /// The place of a header among those that rows have as attributes.
    pub fn attribute_header(&self, name: &[u8]) -> Option<usize> {
        self.attribute_headers.iter().position(|known| known.as_bytes().eq_ignore_ascii_case(name))
    }

    pub fn is_expected_nxdomain(&self, name: &str) -> bool {
        let ends_with = |suffix: &String| {
            let start = name.len().checked_sub(suffix.len());
            start.is_some_and(|start| name.as_bytes()[start..].eq_ignore_ascii_case(suffix.as_bytes()))
        };
        self.expected_nxdomain_suffixes.iter().any(ends_with)
    }
}

/// Whether the name of a header or field suggests a credential. This only backs up the allowlists.
pub fn is_credential_name(name: &[u8]) -> bool {
    let contains = |part: &[u8]| name.windows(part.len()).any(|window| window.eq_ignore_ascii_case(part));
    SECRET_PARTS.iter().any(|part| contains(part.as_bytes()))
}

/// Whether the byte may be in the name of a header (RFC 9110).
fn is_token(byte: u8) -> bool {
    byte.is_ascii_alphanumeric() || b"!#$%&'*+-.^_`|~".contains(&byte)
}

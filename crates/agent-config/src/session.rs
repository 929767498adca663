//! The `[session]` section: redaction, and the headers that carry trace and request IDs.

use anyhow::ensure;
use serde::{Deserialize, Serialize};

use crate::patterns::{PATTERNS_MAX, Patterns};

/// Maximum number of names per list. Kept small because each is compared with every request header.
const HEADERS_MAX: usize = 8;
/// Maximum length of a header name that the parsers keep.
const HEADER_BYTES_MAX: usize = 32;

/// Maximum names per allowlist. Each query parameter is compared with all of them.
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

/// Headers that have dedicated columns and are always parsed.
const HEADERS_WITH_COLUMNS: [&str; 9] = [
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
/// Substrings that mark a header name as sensitive.
const SECRET_SUBSTRINGS: [&str; 14] = [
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
    /// Redact secrets and literals in requests before they are stored anywhere.
    pub redact: bool,
    /// Query parameters whose values are kept. All other values are dropped.
    pub query_allowlist: Vec<String>,
    /// Regular expressions whose matches are masked, in addition to the built-in rules.
    pub redact_patterns: Patterns,
    /// NXDOMAIN is not counted as an error for names with these suffixes. Resolvers try each search domain in
    /// turn.
    pub expected_nxdomain_suffixes: Vec<String>,
    /// Trace context headers, in order of preference. If empty: traceparent, sw8, b3 (including X-B3-TraceId
    /// etc.) and uber-trace-id. For any other header, the whole value is used as the trace ID.
    pub trace_headers: Vec<String>,
    /// Request ID headers propagated by proxies, in order of preference. If empty: x-request-id.
    pub request_id_headers: Vec<String>,
    /// HTTP headers and gRPC metadata to record as attributes. None by default. Headers that carry secrets
    /// are rejected.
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
                    "{key}: {name:?} must be a header name of 1 to {HEADER_BYTES_MAX} characters, such as \
                     \"x-trace-id\""
                );
                let is_known = |other: &String| other.eq_ignore_ascii_case(name);
                ensure!(!names[..at].iter().any(is_known), "{key} contains {name:?} twice");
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
                    anyhow::bail!("{name:?} is in both {other_key} and {key}: remove it from one");
                }
            }
        }
        for name in &self.attribute_headers {
            let lower = name.to_ascii_lowercase();
            let has_column = HEADERS_WITH_COLUMNS.contains(&lower.as_str()) || lower.starts_with("x-b3-");
            ensure!(
                !has_column,
                "session.attribute_headers: {name:?} is already stored in a dedicated column"
            );
        }
        Ok(())
    }

    /// Whether the value of a query parameter is kept.
    pub fn is_allowed_parameter(&self, name: &[u8]) -> bool {
        self.query_allowlist.iter().any(|allowed| allowed.as_bytes().eq_ignore_ascii_case(name))
    }

    /// Whether any custom headers are configured.
    pub fn has_custom_headers(&self) -> bool {
        !self.trace_headers.is_empty()
            || !self.request_id_headers.is_empty()
            || !self.attribute_headers.is_empty()
    }

    /// The index of a header in `attribute_headers`.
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
    SECRET_SUBSTRINGS.iter().any(|part| contains(part.as_bytes()))
}

/// Whether the byte is valid in a header name (RFC 9110).
fn is_token(byte: u8) -> bool {
    byte.is_ascii_alphanumeric() || b"!#$%&'*+-.^_`|~".contains(&byte)
}

//! The `[requests]` section: which requests count in metrics, and which of their headers are read.

use anyhow::ensure;
use serde::{Deserialize, Serialize};

use crate::is_credential_name;

/// Maximum entries per list. Each request is compared with all of them.
const ENTRIES_MAX: usize = 32;
/// Each request is compared with all of them.
const TEMPLATES_MAX: usize = 256;
const TEMPLATE_BYTES_MAX: usize = 256;

const PROBE_PATHS: [&str; 4] = ["/healthz", "/livez", "/readyz", "/grpc.health.v1.Health/Check"];
/// The proxies of service meshes come first, because the application behind one may be a proxy too.
#[rustfmt::skip]
const SIDECARS: [&str; 11] = [
    "istio-proxy", "linkerd-proxy", "envoy", "proxy", "sidecar", "ghostunnel", "stunnel", "haproxy",
    "traefik", "caddy", "nginx",
];

/// Maximum number of names per list. Kept small because each is compared with every request header.
const HEADERS_MAX: usize = 8;
/// Maximum length of a header name that the parsers keep.
const HEADER_BYTES_MAX: usize = 32;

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

#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default, deny_unknown_fields)]
pub struct Requests {
    /// Whether health probes and scrapes count in request metrics. They are always logged.
    pub count_probes: bool,
    /// Requests for exactly these paths are probes.
    pub probe_paths: Vec<String>,
    /// Requests whose user agent starts with one of these are probes, besides the well-known ones.
    pub probe_user_agents: Vec<String>,
    /// A pod's sidecar proxy is the first of these that names one of its processes, or is part of the name
    /// of one of its containers.
    pub sidecars: Vec<String>,
    /// NXDOMAIN is not counted as an error for names with these suffixes. Resolvers try each search domain in
    /// turn.
    pub expected_nxdomain_suffixes: Vec<String>,
    /// The first that matches a path or an endpoint becomes the endpoint.
    pub endpoint_templates: Vec<String>,
    /// Templates of the requests that wait by design.
    pub long_polls: Vec<String>,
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

impl Default for Requests {
    fn default() -> Self {
        Self {
            count_probes: false,
            probe_paths: PROBE_PATHS.map(str::to_owned).into(),
            probe_user_agents: Vec::new(),
            sidecars: SIDECARS.map(str::to_owned).into(),
            expected_nxdomain_suffixes: Vec::new(),
            endpoint_templates: Vec::new(),
            long_polls: Vec::new(),
            trace_headers: Vec::new(),
            request_id_headers: Vec::new(),
            attribute_headers: Vec::new(),
            remote_headers: REMOTE_HEADERS.map(str::to_owned).into(),
        }
    }
}

impl Requests {
    pub(super) fn check(&self) -> anyhow::Result<()> {
        let Self { probe_paths, probe_user_agents, sidecars, .. } = self;
        for (key, list) in
            [("probe_paths", probe_paths), ("probe_user_agents", probe_user_agents), ("sidecars", sidecars)]
        {
            ensure!(list.len() <= ENTRIES_MAX, "requests.{key} has more than {ENTRIES_MAX} entries");
            ensure!(!list.iter().any(String::is_empty), "requests.{key} must not contain an empty string");
        }
        if let Some(path) = probe_paths.iter().find(|path| !path.starts_with('/') || path.contains('?')) {
            anyhow::bail!("requests.probe_paths: {path:?} must start with a slash and have no query");
        }
        self.check_templates()?;
        self.check_headers()
    }

    fn check_templates(&self) -> anyhow::Result<()> {
        let is_segment =
            |segment: &str| matches!(&*segment.matches(['{', '}']).collect::<String>(), "" | "{}");
        for (key, list) in
            [("endpoint_templates", &self.endpoint_templates), ("long_polls", &self.long_polls)]
        {
            ensure!(list.len() <= TEMPLATES_MAX, "requests.{key} has more than {TEMPLATES_MAX} entries");
            for template in list {
                ensure!(
                    (1..=TEMPLATE_BYTES_MAX).contains(&template.len())
                        && template.split('/').all(is_segment)
                        && template.split_once("...}").is_none_or(|(_, rest)| rest.is_empty()),
                    "requests.{key}: {template:?} must have 1 to {TEMPLATE_BYTES_MAX} bytes, at most one \
                     {{name}} between two slashes, and {{name...}} only at its end"
                );
            }
        }
        Ok(())
    }

    fn check_headers(&self) -> anyhow::Result<()> {
        let lists = [
            ("requests.trace_headers", &self.trace_headers),
            ("requests.request_id_headers", &self.request_id_headers),
            ("requests.attribute_headers", &self.attribute_headers),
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
                "requests.attribute_headers: {name:?} is already stored in a dedicated column"
            );
        }
        Ok(())
    }
}

/// Whether the byte is valid in a header name (RFC 9110).
fn is_token(byte: u8) -> bool {
    byte.is_ascii_alphanumeric() || b"!#$%&'*+-.^_`|~".contains(&byte)
}

//! The settings that protocol parsers read.

use crate::{Patterns, Redaction, Requests};

/// The parsers' part of [`Redaction`] and [`Requests`], which describe the fields.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct ParserConfig {
    pub redact: bool,
    pub query_allowlist: Vec<String>,
    pub redact_patterns: Patterns,
    pub expected_nxdomain_suffixes: Vec<String>,
    pub endpoint_templates: Vec<String>,
    pub long_polls: Vec<String>,
    pub trace_headers: Vec<String>,
    pub request_id_headers: Vec<String>,
    pub attribute_headers: Vec<String>,
}

impl Default for ParserConfig {
    fn default() -> Self {
        Self::new(&Redaction::default(), &Requests::default())
    }
}

impl ParserConfig {
    pub(super) fn new(redaction: &Redaction, requests: &Requests) -> Self {
        let Redaction { enabled, query_allowlist, patterns } = redaction.clone();
        Self {
            redact: enabled,
            query_allowlist,
            redact_patterns: patterns,
            expected_nxdomain_suffixes: requests.expected_nxdomain_suffixes.clone(),
            endpoint_templates: requests.endpoint_templates.clone(),
            long_polls: requests.long_polls.clone(),
            trace_headers: requests.trace_headers.clone(),
            request_id_headers: requests.request_id_headers.clone(),
            attribute_headers: requests.attribute_headers.clone(),
        }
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

//! The `[redaction]` section: what agents and nodes remove from the data that they take in.

use anyhow::ensure;
use serde::{Deserialize, Serialize};

use crate::patterns::{PATTERNS_MAX, Patterns};

/// Maximum names per allowlist. Each query parameter is compared with all of them.
const ALLOWLIST_MAX: usize = 64;

#[rustfmt::skip]
const QUERY_ALLOWLIST: [&str; 14] = [
    "charset", "follow", "format", "lang", "limit", "offset", "order", "page", "page_size", "per_page",
    "sort", "timeout", "wait", "watch",
];

#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default, deny_unknown_fields)]
pub struct Redaction {
    /// Redact secrets and literals before they are stored anywhere.
    pub enabled: bool,
    /// Query parameters whose values are kept. All other values are dropped.
    pub query_allowlist: Vec<String>,
    /// Regular expressions whose matches are masked, in addition to the built-in rules.
    pub patterns: Patterns,
}

impl Default for Redaction {
    fn default() -> Self {
        Self {
            enabled: true,
            query_allowlist: QUERY_ALLOWLIST.map(str::to_owned).into(),
            patterns: Patterns::default(),
        }
    }
}

impl Redaction {
    pub fn check(&self) -> anyhow::Result<()> {
        ensure!(
            self.query_allowlist.len() <= ALLOWLIST_MAX,
            "redaction.query_allowlist has more than {ALLOWLIST_MAX} names"
        );
        ensure!(
            self.patterns.len() <= PATTERNS_MAX,
            "redaction.patterns has more than {PATTERNS_MAX} patterns: join some with |"
        );
        Ok(())
    }
}

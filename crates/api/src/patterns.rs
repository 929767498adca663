//! The patterns of log records.

use serde::{Deserialize, Serialize};
use utoipa::{IntoParams, ToSchema};

use crate::query::Partial;

#[derive(Debug, Clone, Default, Serialize, Deserialize, IntoParams)]
pub struct LogPatternsRequest {
    /// A SQL condition on the table `logs`, such as `time > now() - 900 AND level = 'error'`.
    pub filter: String,
}

#[derive(Debug, Clone, Default, Serialize, Deserialize, ToSchema)]
pub struct LogPatterns {
    /// The most frequent first.
    pub patterns: Vec<LogPattern>,
    /// What was left out.
    pub notes: Vec<String>,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub partial: Option<Partial>,
}

/// Records of one service and level that differ only in their variables.
#[derive(Debug, Clone, Default, Serialize, Deserialize, ToSchema)]
pub struct LogPattern {
    /// The first line, with `<_>` for each variable, and `…` at the end if the records go on.
    pub pattern: String,
    pub service: String,
    pub level: String,
    pub count: u64,
    /// Unix seconds.
    pub first_seen: u32,
}

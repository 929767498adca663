//! What a filter box needs: a filter's terms, and their completion.

use serde::{Deserialize, Serialize};
use utoipa::ToSchema;

use crate::common::PageRequest;
use crate::names::named_enum;

named_enum! {
    /// What a filter applies to.
    FilterScope {
        /// Request metrics.
        Services = "services",
        Requests = "requests",
        /// The stream of live requests.
        Live = "live",
        Spans = "spans",
        Logs = "logs",
    }
}

#[derive(Debug, Serialize, Deserialize, ToSchema)]
pub struct TermsRequest {
    pub scope: FilterScope,
    pub filter: String,
}

#[derive(Debug, Serialize, Deserialize, ToSchema)]
pub struct FilterTerms {
    pub terms: Vec<FilterTerm>,
}

#[derive(Debug, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub struct FilterTerm {
    pub text: String,
    /// The character at which it starts, from 1.
    pub column: usize,
    /// Why it is invalid. Tag names are only checked by queries.
    pub problem: Option<String>,
}

#[derive(Debug, Serialize, Deserialize, ToSchema)]
pub struct CompletionRequest {
    pub scope: FilterScope,
    /// Its filter is the text before the caret. Values are sought in its range.
    #[serde(flatten)]
    pub page: PageRequest,
    /// The text after the caret.
    #[serde(default)]
    pub after: String,
}

/// A completed filter is `before`, a suggestion's `inserted`, and `after`.
#[derive(Debug, Serialize, Deserialize, ToSchema)]
pub struct Completion {
    pub before: String,
    pub after: String,
    /// Whether a value is being typed, rather than a tag's name.
    pub is_value: bool,
    /// What there is of it.
    pub typed: String,
    /// Of the names, only the short and the common ones; `fields` has all.
    pub suggestions: Vec<Suggestion>,
}

#[derive(Debug, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub struct Suggestion {
    pub label: String,
    pub about: String,
    pub inserted: String,
}

#[derive(Debug, Serialize, Deserialize, ToSchema)]
pub struct FieldsRequest {
    pub scope: FilterScope,
}

#[derive(Debug, Serialize, Deserialize, ToSchema)]
pub struct FieldNames {
    /// The tags, and the attributes that are in use.
    pub fields: Vec<Suggestion>,
    /// Those that rows cannot be listed or grouped by, such as the `client` of spans.
    pub filter_only: Vec<String>,
}

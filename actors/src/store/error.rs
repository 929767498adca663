//! What a failed request says about its effect.

/// Why a ClickHouse request failed.
#[derive(Debug, Clone, thiserror::Error)]
pub enum Error {
    /// A configuration problem that needs operator action.
    #[error("{0}")]
    Setup(String),
    /// A server-side failure (overload, out of memory or disk space, missing table). The request had no
    /// effect and can be retried.
    #[error("ClickHouse is temporarily unable to handle the request: {message}")]
    Transient { code: u32, message: String },
    /// There was no response, so the request may or may not have taken effect.
    #[error("no response from ClickHouse: {0}")]
    Unknown(String),
    /// Work that takes several requests cannot be finished in the store's present state, and can be repeated.
    #[error("{0}")]
    Unfinished(String),
    /// The request itself is invalid and will never succeed.
    #[error("ClickHouse rejected the request: {message}")]
    Refused { code: u32, message: String },
    /// The insert's fencing condition failed. The request had no effect.
    #[error("the insert from this node was fenced: {0}")]
    Fenced(String),
    /// The response exceeds the size limit.
    #[error("the response exceeds {0} bytes")]
    TooLarge(usize),
}

impl Error {
    pub(super) fn is_missing_table(&self) -> bool {
        // UNKNOWN_TABLE, UNKNOWN_DATABASE.
        matches!(self, Self::Transient { code: 60 | 81, .. })
    }

    /// Whether the user lacks a grant.
    pub fn is_access_denied(&self) -> bool {
        const ACCESS_DENIED: u32 = 497;
        matches!(self, Self::Transient { code: ACCESS_DENIED, .. })
    }
}

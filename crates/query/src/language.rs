//! What PromQL, LogQL and TraceQL share: tokens, label matchers, request parameters and the backend.

mod backend;
pub mod duration;
mod labels;
mod literals;
mod parameters;
mod regex;
mod scanner;
pub mod tags;

pub use backend::{Backend, Block, Column, Each, Read, text, unexpected_row};
pub use labels::{Labels, Matcher, NAME, Pattern, TAG_PREFIX};
pub use parameters::{Parameters, unescape_name};
pub use regex::{Captures, Regex, SearchGuard};
pub use scanner::{DEPTH_MAX, Scanner};

/// Times are limited to three million years around 1970, so that adding durations cannot overflow.
pub const TIME_MS_MAX: i64 = 100_000_000_000_000_000;
/// Maximum query length. A dashboard variable can expand to 25,000 pods.
pub const TEXT_BYTES_MAX: usize = 1 << 20;

/// Refuses a query that is too long.
pub fn check_length(text: &str) -> Result<(), Error> {
    if text.len() > TEXT_BYTES_MAX {
        return Err(Error::Invalid(format!("the query is longer than {TEXT_BYTES_MAX} bytes")));
    }
    Ok(())
}

/// Why a query failed.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum Error {
    /// The query or a parameter is malformed.
    #[error("{0}")]
    Invalid(String),
    /// The query is valid, but not for this data.
    #[error("{0}")]
    Execution(String),
    #[error("{0}; select fewer series, narrow the time range or increase the step")]
    TooLarge(String),
    /// The source failed or canceled the query. It keeps the reason.
    #[error("the query was interrupted")]
    Interrupted,
}

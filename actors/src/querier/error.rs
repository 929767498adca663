//! Why a query failed, and whether the client or the server is at fault.

use std::time::Duration;

use metaflow_quota::Principal;

/// Why a query failed.
#[derive(Debug, thiserror::Error)]
pub enum Error {
    #[error(transparent)]
    Refused(#[from] metaflow_query::Error),
    #[error("too many queries: {running} running and {waiting} queued; try again later")]
    Busy { running: usize, waiting: usize },
    #[error("{principal} sent a query that ClickHouse could not cancel, and may query again in {seconds} s")]
    Suspended { principal: Principal, seconds: u64 },
    #[error("the query was killed")]
    Killed,
    #[error(
        "the query timed out after {0:?}: it is too expensive, or the node or ClickHouse is overloaded or \
         slow to store recent rows; narrow its time range, raise query.timeout, or run `metaflow doctor`"
    )]
    TimedOut(Duration),
    #[error("the query exceeds a resource limit: {0}; narrow its time range or set a LIMIT")]
    TooLarge(String),
    #[error(
        "{0:?} is neither a trace ID nor a row ID (start_time, agent_id, flow_id, observation_point, \
         req_tcp_seq, resp_tcp_seq, request_id, joined by -)"
    )]
    InvalidTraceSeed(String),
    #[error("{0}")]
    Unavailable(String),
    #[error("ClickHouse query failed: {0}")]
    Store(String),
}

impl Error {
    /// For an error in SQL that the user has not seen, so that a position would mean nothing.
    pub fn unplaced(self) -> Self {
        match self {
            Self::Refused(error) => Self::Refused(error.unplaced()),
            other => other,
        }
    }
}

//! What the clients of the HTTP API share besides the querier and the receivers.

use axum::{
    http::{StatusCode, header},
    response::{IntoResponse, Response},
};
use metaflow_actors::labeler::tap;
use metaflow_api::OptStatus;
use metaflow_quota::{Lease, Pool, Principal};

use super::{api, caller};
use crate::monitoring::offenses::Offenses;

/// Enough for a few of the largest responses.
pub(super) const RESPONSE_BYTES_MAX: usize = 256 << 20;
/// Each tail runs a query or two per poll.
const TAILS_MAX: usize = 20;
const LOGINS_MAX: usize = 32;
const LOGOUTS_MAX: usize = 64;
const RETRY_AFTER_SECONDS: u32 = 5;

#[derive(Clone)]
pub(crate) struct Quotas {
    pub(super) requests: Quota,
    pub(super) response_bytes: Quota,
    pub(super) tails: Quota,
    pub(super) live_streams: Quota,
    pub(super) logins: Quota,
    pub(super) logouts: Quota,
}

/// A pool whose refusals `doctor` reports.
#[derive(Clone)]
pub(crate) struct Quota {
    resource: &'static str,
    pool: Pool,
    offenses: Offenses,
}

#[derive(Debug, thiserror::Error)]
#[error("{principal} is at its limit of {resource}; retry later")]
pub(super) struct OverQuota {
    pub(super) principal: Principal,
    pub(super) resource: &'static str,
}

impl Quotas {
    pub(crate) fn new(connections_max: usize, offenses: &Offenses) -> Self {
        let quota = |resource, capacity| Quota::new(resource, capacity, offenses.clone());
        Self {
            requests: quota("concurrent requests", connections_max),
            response_bytes: quota("unread responses", RESPONSE_BYTES_MAX),
            tails: quota("log tails", TAILS_MAX),
            live_streams: quota("streams of live requests", tap::OBSERVERS_MAX),
            logins: quota("concurrent logins", LOGINS_MAX),
            logouts: quota("logouts per minute", LOGOUTS_MAX),
        }
    }
}

impl Quota {
    pub(super) fn new(resource: &'static str, capacity: usize, offenses: Offenses) -> Self {
        Self { resource, pool: Pool::new(capacity), offenses }
    }

    /// Charges the current caller.
    pub(super) fn acquire(&self, units: usize) -> Result<Lease, OverQuota> {
        let principal = caller::principal();
        self.pool.try_acquire(&principal, units).ok_or_else(|| {
            self.offenses.record(&principal, self.resource);
            OverQuota { principal, resource: self.resource }
        })
    }
}

impl IntoResponse for OverQuota {
    fn into_response(self) -> Response {
        retryable(api::failure(StatusCode::TOO_MANY_REQUESTS, OptStatus::ServerError, &self.to_string()))
    }
}

pub(super) fn retryable(mut response: Response) -> Response {
    response.headers_mut().insert(header::RETRY_AFTER, RETRY_AFTER_SECONDS.into());
    response
}
